"""A web service with a replicated queue. docs/objects/services.md shows how to run it."""

from dataclasses import field
from os import environ as env

from fastapi import FastAPI, responses

from raftify import Node, State, command


class Jobs(State):
    waiting: list[str] = field(default_factory=list)

    @command
    def put(self, job: str) -> None:
        self.waiting.append(job)

    @command
    def take(self) -> str | None:
        return self.waiting.pop(0) if self.waiting else None


node = Node(Jobs, address=env["ME"], cluster=env["CLUSTER"].split(","), data_dir=env["DATA_DIR"])
app = FastAPI(lifespan=node.lifespan)


@app.post("/jobs", status_code=204)
async def put(job: str) -> None:
    await node.call(Jobs.put, job)


@app.post("/take")
async def take() -> str | None:
    return await node.call(Jobs.take)


@app.get("/events")
async def events() -> responses.StreamingResponse:
    lines = (f"id: {change.index}\ndata: {change.command}\n\n" async for change in node.watch())
    return responses.StreamingResponse(lines, media_type="text/event-stream")
