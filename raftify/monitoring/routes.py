"""The routes of `serve_http`. It needs the extra `http`.

The routes are:

- /healthz fails if the node has stopped or has failed to start. It passes while the node starts,
  and without a leader.
- /readyz lists the checks `alive`, `leader` and `caught_up`. Its status is that of `caught_up`, or
  of the check in `?check=`. `leader` means contact with a leader, so a follower passes it, too.
- /metrics has the metrics of the node and its process (`prometheus.py`). Without the extra
  `prometheus`, its status is 501.
- With `console`, / has the web console (`console.py`).

A failed check has status 503, and the body gives the reason. The node computes the checks; see
`Health`. Only the console checks the header `Host`, because Prometheus and load balancers reach a
node under names that it cannot know.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from aiohttp import web
from aiohttp.typedefs import Handler

from raftify.api.monitor import NodeMonitor
from raftify.errors import ConfigError
from raftify.errors.arguments import require_extra
from raftify.monitoring.console import add_console
from raftify.peers import Address
from raftify.transport.http_listener import serve_app
from raftify.transport.interface import Health


@asynccontextmanager
async def serve_port(
    node: NodeMonitor, address: Address, allowed_hosts: Collection[str], *, console: bool
) -> AsyncIterator[None]:
    """Serve the health checks, the metrics and optionally the console inside the block."""
    async with AsyncExitStack() as stack:
        app = web.Application()
        app.router.add_get("/healthz", partial(_healthz, node))
        app.router.add_get("/readyz", partial(_readyz, node))
        app.router.add_get("/metrics", _metrics_handler(node, stack))
        if console:
            hosts = [address.host, *allowed_hosts]
            add_console(app, [node.address], node.config, allowed_hosts=hosts)
        async with serve_app(app, address):
            yield


async def _healthz(node: NodeMonitor, _request: web.Request) -> web.Response:
    reason = node.failure()
    return web.Response(text=_line("alive", reason), status=503 if reason else 200)


async def _readyz(node: NodeMonitor, request: web.Request) -> web.Response:
    name = request.query.get("check", "caught_up")
    if name not in Health._fields:
        return web.Response(text=f"check must be one of: {', '.join(Health._fields)}\n", status=400)
    health = await asyncio.wrap_future(node.check_health())
    text = "".join(map(_line, health._fields, health))
    return web.Response(text=text, status=503 if getattr(health, name) else 200)


def _line(name: str, reason: str) -> str:
    return f"{name}: no, {reason}\n" if reason else f"{name}: yes\n"


def _metrics_handler(node: NodeMonitor, stack: AsyncExitStack) -> Handler:
    """Return the handler of /metrics. Without prometheus_client, it responds with status 501."""
    try:
        require_extra("prometheus", "prometheus_client", "/metrics")
    except ConfigError as error:
        return partial(_not_implemented, f"{error}\n")
    from raftify.monitoring.prometheus import own_registry  # noqa: PLC0415 - optional

    render = stack.enter_context(own_registry(node))
    # A scrape waits for the event loop, so it must run on a thread. Many scrapes must not occupy
    # the threads of the default executor, which the node needs.
    worker = ThreadPoolExecutor(1, "raftify-metrics")
    stack.callback(worker.shutdown, wait=False, cancel_futures=True)

    async def metrics(_request: web.Request) -> web.Response:
        body = await asyncio.wrap_future(worker.submit(render))
        return web.Response(body=body, content_type="text/plain; version=0.0.4", charset="utf-8")

    return metrics


async def _not_implemented(text: str, _request: web.Request) -> web.Response:
    return web.Response(text=text, status=501)
