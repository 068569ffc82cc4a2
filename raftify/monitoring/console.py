"""The HTTP routes: the web console, the health checks and the metrics. They need the extra `http`.

The console is one static page, and a WebSocket that sends the status of the cluster. `add_console`
adds these routes to an aiohttp application, and `serve_console` serves them alone. `serve_port`
serves the port of a node, on which the console is optional. A message has the members, the
problems, the recent events, and counters for the plots. A *page* below is one browser tab with its
WebSocket.

The load on the cluster must not grow with the number of open pages. So one task runs one
`ClusterPoller`, encodes the status ten times a second, and offers this message to all pages. A slow
page skips messages, so no queue grows. Without an open page, the task polls once a minute. It then
still knows the members when the given addresses no longer answer.

The console has no login, and any web site in the operator's browser can send requests to it.
Example: the site evil.example lets its name resolve to 127.0.0.1 (DNS rebinding), and opens the
WebSocket. `_check_caller` refuses this, because the header `Host` is not an IP address, `localhost`
or an allowed name. It also refuses an `Origin` that differs from `Host`.

Invariants:

- The console changes nothing. A page that sends anything but the answers to pings is disconnected.
- While 32 pages are open, a further WebSocket is refused with status 503.
- A problem whose text can quote data is sent with a general text; see `ClusterStatus.public_text`.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import AsyncIterator, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.resources import files
from typing import Any, Final

from aiohttp import WSMsgType, web
from aiohttp.typedefs import Handler
from msgspec import json

from raftify.api.watch import NodeMonitor
from raftify.errors import ConfigError
from raftify.errors.arguments import require_extra
from raftify.monitoring import ANSWER_TIMEOUT
from raftify.monitoring.observations import ClusterStatus, time_label
from raftify.monitoring.poller import ClusterPoller
from raftify.settings.config import Config
from raftify.settings.peers import Address
from raftify.transport.custom.remote import Network
from raftify.transport.http_listener import serve_app
from raftify.transport.interface import Health
from raftify.wire.report import Problem

#: Seconds between two messages to a page.
_SEND_INTERVAL: Final = 0.1
#: Seconds between two pings.
_HEARTBEAT: Final = 10.0
#: Seconds between two polls while no page is open.
_IDLE_INTERVAL: Final = 60.0
#: The limit for open pages. It leaves connections for the health checks on the same port.
_MAX_PAGES: Final = 32
_FILES: Final = {
    "/": ("index.html", "text/html"),
    "/console.css": ("console.css", "text/css"),
    "/console.js": ("console.js", "text/javascript"),
}
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}


def add_console(
    app: web.Application,
    addresses: Sequence[str],
    config: Config,
    *,
    cluster_id: str = "",
    timeout: float = ANSWER_TIMEOUT,
    allowed_hosts: Collection[str] = (),
    network: Network | None = None,
) -> None:
    """Add the console to `app` at `/`. Without an open page, it asks the nodes once a minute.

    Args:
        addresses: `host:port` of one or more members.
        config: its secret or TLS settings apply to the calls to the nodes; see `Config.secret`.
        cluster_id: reject nodes of other clusters.
        timeout: seconds after which a node counts as not answering.
        allowed_hosts: names under which a browser may open the page, in addition to IP addresses,
            `localhost` and the hosts of `addresses`.
        network: carries the calls instead of gRPC; see `Raft.open`.

    Raises:
        ConfigError: an address is invalid.
    """
    poller = ClusterPoller(
        addresses, config, timeout=timeout, cluster_id=cluster_id, network=network
    )
    console = _Console(poller, [*allowed_hosts, *map(_host_of, addresses)])
    app.add_routes([web.get(path, console.file) for path in _FILES])
    app.add_routes([web.get("/live", console.live)])
    app.on_startup.append(console.start)
    app.on_shutdown.append(console.close)


@asynccontextmanager
async def serve_console(
    listen: Address, addresses: Sequence[str], config: Config, **options: Any
) -> AsyncIterator[None]:
    """Serve only the console inside the block. `options` are those of `add_console`."""
    app = web.Application()
    add_console(app, addresses, config, **options)
    async with serve_app(app, listen):
        yield


class _Console:
    """Shares one poller and one encoded message among all pages."""

    def __init__(self, poller: ClusterPoller, allowed_hosts: Collection[str]) -> None:
        self._poller = poller
        self._hosts = {host.lower().rstrip(".") for host in ("localhost", *allowed_hosts)}
        static = files(__package__) / "static"
        self._files = {p: ((static / n).read_bytes(), kind) for p, (n, kind) in _FILES.items()}
        #: The event is set when there is a new message. A slow page skips messages.
        self._pages: dict[web.WebSocketResponse, asyncio.Event] = {}
        self._message = ""
        self._page_opened = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def _check_caller(self, request: web.Request) -> None:
        """Reject the requests of other web sites in an operator's browser."""
        # Browsers always send the header. The health checks of some load balancers do not.
        authority = request.headers.get("Host", "localhost").lower()
        try:
            # Each IP address is allowed, because DNS rebinding needs a name.
            if (host := _host_of(authority)).rstrip(".") not in self._hosts:
                ipaddress.ip_address(host)
        except ValueError:
            raise web.HTTPForbidden(
                text="unknown host name: use the IP address, or allow the name with --allow-host "
                "or `allowed_hosts`"
            ) from None
        origin = request.headers.get("Origin")
        if origin is not None and origin.partition("://")[2].lower() != authority:
            raise web.HTTPForbidden(text="Origin differs from Host: a proxy must pass both")

    async def file(self, request: web.Request) -> web.Response:
        self._check_caller(request)
        body, kind = self._files["/" + request.path.rpartition("/")[2]]
        return web.Response(body=body, content_type=kind, charset="utf-8", headers=_HEADERS)

    async def live(self, request: web.Request) -> web.WebSocketResponse:
        """Serve the WebSocket of one page until it is closed."""
        self._check_caller(request)
        if len(self._pages) >= _MAX_PAGES:
            raise web.HTTPServiceUnavailable(text=f"{_MAX_PAGES} pages are open: close one")
        page = web.WebSocketResponse(
            timeout=1, heartbeat=_HEARTBEAT, autoping=False, compress=False, max_msg_size=1024
        )
        await page.prepare(request)
        self._pages[page] = asyncio.Event()
        self._page_opened.set()
        await self.start(request.app)
        sending = asyncio.create_task(self._send(page, self._pages[page]))
        try:
            # A page only answers pings. A flood of other frames would block the event loop.
            now = asyncio.get_running_loop().time
            while True:
                earliest = now() + _HEARTBEAT / 2
                if (await page.receive()).type is not WSMsgType.PONG or now() < earliest:
                    break
            if not page.closed and request.transport:
                request.transport.abort()
        finally:
            del self._pages[page]
            sending.cancel()
        return page

    async def _send(self, page: web.WebSocketResponse, has_message: asyncio.Event) -> None:
        with suppress(ConnectionError):
            while await has_message.wait():
                has_message.clear()
                await page.send_str(self._message)

    async def start(self, _app: web.Application) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._publish())

    async def _publish(self) -> None:
        """Poll the cluster and send its status while pages are open, and otherwise rarely."""
        while True:
            async with self._poller:
                await self._poller.status()  # learn the members while the given addresses answer
                while self._pages:
                    self._message = await _message_of(self._poller)
                    for has_message in self._pages.values():
                        has_message.set()
                    await asyncio.sleep(_SEND_INTERVAL)
                self._page_opened.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_INTERVAL):
                    await self._page_opened.wait()

    async def close(self, _app: web.Application) -> None:
        await asyncio.gather(*(page.close(drain=False) for page in self._pages))
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])


async def _message_of(poller: ClusterPoller) -> str:
    """Return the JSON for `console.js`. The page draws its plots from the counters in `sample`."""
    status, observed = await poller.status(), poller.observations
    status.problems = [_without_data(status, problem) for problem in status.problems]
    leader = observed.leader()
    writes = {i: report.latency.get("write") for i, report in observed.reports().items()}
    message = {
        "time": asyncio.get_running_loop().time(),
        "status": status,
        "time_labels": [*map(time_label, status.problems)],
        "lines": [{"label": label, "text": text} for label, text in status.further_lines()],
        "events": observed.events(),
        "sample": leader
        and {
            "time": observed.time_of(leader),
            "term": leader.term,
            "committed": leader.committed,
            "writes": {i: {"count": sum(w.counts), "sum": w.sum} for i, w in writes.items() if w},
        },
    }
    return json.encode(message).decode()


def _without_data(status: ClusterStatus, problem: Problem) -> Problem:
    """Replace a text that can quote an exception or a key, because the console has no login."""
    if text := status.public_text(problem):
        return replace(problem, text=f"{text}: `raftify-cli status` shows the cause")
    return problem


def _host_of(address: str) -> str:
    return address[1:].partition("]")[0] if address.startswith("[") else address.partition(":")[0]


# -- the port of a node ----------------------------------------------------------------------


@asynccontextmanager
async def serve_port(
    node: NodeMonitor, address: Address, allowed_hosts: Collection[str], *, console: bool
) -> AsyncIterator[None]:
    """Serve the health checks, the metrics and optionally the console inside the block.

    - /healthz fails if the node has stopped or has failed to start. It passes while the node
      starts, and without a leader.
    - /readyz lists the checks `alive`, `leader` and `caught_up`. Its status is that of `caught_up`,
      or of the check in `?check=`. `leader` means contact with a leader, so a follower passes it,
      too.
    - /metrics has the metrics of the node and its process (`prometheus.py`). Without the extra
      `prometheus`, its status is 501.
    - With `console`, / has the web console.

    A failed check has status 503, and the body gives the reason. The node computes the checks; see
    `Health`. Only the console checks the header `Host`, because Prometheus and load balancers reach
    a node under names that it cannot know.
    """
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
