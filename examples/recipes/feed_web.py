r"""A web server that sends the events of `feed.py` to browsers, as server-sent events.

The server has no node, but a client, so it can run with any number of workers. Many readers cause
few calls, because the client of a worker puts all waiting queries into one call to the cluster.

In a browser, `new EventSource("/events")` reads the stream. After a lost connection, the browser
connects again, and sends its last number in the header `Last-Event-ID`. The numbers are in the
replicated state, so any of your web servers can continue from there.

A browser can be away for so long that the feed no longer has its next event. It then gets the event
`gap`. When that arrives, let the page load all of its data again.

To try it, install fastapi and uvicorn. Start three nodes and the web server in the top folder of
the checkout, and make the first node the leader:

    $ export CLUSTER=127.0.0.1:7171,127.0.0.1:7172,127.0.0.1:7173
    $ for port in 7173 7172 7171; do \
        raftify-cli serve examples.recipes.feed:Feed --address 127.0.0.1:$port \
          --cluster $CLUSTER --data-dir data/$port > $port.log 2>&1 & \
      done; first=$!
    $ uvicorn examples.recipes.feed_web:app --port 8001 > web.log 2>&1 &
    $ raftify-cli status $CLUSTER --wait 60 > /dev/null
    $ raftify-cli transfer $CLUSTER 127.0.0.1:7171 > /dev/null

The next commands publish an event, connect a reader, kill the leader, and publish a second event.
The reader stays connected, and gets each event once:

    $ curl --silent --retry 30 --retry-connrefused -X POST '127.0.0.1:8001/events?text=tea'
    1
    $ curl --silent --no-buffer 127.0.0.1:8001/events > events.txt &
    $ until grep --silent tea events.txt; do sleep 0.1; done
    $ kill -9 $first
    $ curl --silent -X POST '127.0.0.1:8001/events?text=milk'
    2
    $ until grep --silent milk events.txt; do sleep 0.1; done; cat events.txt
    id: 1
    data: "tea"

    id: 2
    data: "milk"
"""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import FastAPI, Header
from fastapi.responses import StreamingResponse

from examples.recipes.feed import EventsAfter, Publish
from raftify import RaftifyError, create_client

client = create_client(os.environ.get("CLUSTER", "127.0.0.1:7171").split(","))


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    async with client:
        yield


app = FastAPI(lifespan=lifespan)


async def stream(last: int) -> AsyncIterator[str]:
    while True:
        try:
            events = await client.wait_for(EventsAfter(last), timeout=15)
        except TimeoutError:
            yield ": no news\n\n"  # a proxy would close a silent connection
            continue
        except RaftifyError:
            return  # the browser connects again, and sends its last id
        if events[0][0] != last + 1:
            yield "event: gap\ndata: events are missing\n\n"
        for last, text in events:
            yield f"id: {last}\ndata: {json.dumps(text)}\n\n"  # JSON has no line breaks


@app.get("/events")
async def follow(last_event_id: Annotated[int, Header()] = 0) -> StreamingResponse:
    return StreamingResponse(stream(last_event_id), media_type="text/event-stream")


@app.post("/events")
async def publish(text: str) -> int:
    return await client.propose(Publish(text))
