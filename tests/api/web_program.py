"""A web application with a node in a global variable; see test_web_servers.py."""

import os

from fastapi import FastAPI, Request, Response

from raftify import Raft
from tests.support.machines import Tally

raft = Raft.open(
    Tally(),
    address=os.environ["ADDRESS"],
    cluster=os.environ["CLUSTER"],
    data_dir=os.environ["DATA_DIR"],
)
app = FastAPI(lifespan=raft.lifespan)


@app.post("/")
async def propose(request: Request) -> Response:
    return Response(await raft.propose(await request.body(), timeout=30))
