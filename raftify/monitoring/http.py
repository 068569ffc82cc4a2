"""`serve_http`: the HTTP port of a node, for health checks, metrics and the console.

This is the public entry point, an async context manager. The port is open until its `async with`
block ends, and has no TLS and no authentication. The console is served only with `console=True`.

The module checks the arguments, and imports the optional libraries on a thread, because a slow
import would delay the heartbeats of the node. `routes.py` answers the requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from importlib import import_module

from raftify.errors.arguments import as_list, check_bool, require_extra, text
from raftify.monitoring.source import monitor_of
from raftify.peers import Address


@asynccontextmanager
async def serve_http(
    node: object, address: str, /, *, console: bool = False, allowed_hosts: Iterable[str] = ()
) -> AsyncIterator[None]:
    """Serve /healthz, /readyz and, with the extra `prometheus`, /metrics inside the block.

    Enter it before the block of the node, so that it also responds during the start. The port has
    no TLS and no authentication. Cancelling the block closes it. See
    docs/operations/monitoring.md.

    Args:
        node: a `Raft`, also in its blocking form.
        address: `host:port` to listen on.
        console: also serve the web console at `/`. It shows the state of all members.
        allowed_hosts: names under which a browser may open the console, besides IP addresses,
            `localhost`, and the hosts of the node and of `address`. This prevents DNS rebinding.

    Raises:
        ConfigError: an argument is invalid, or the extra `http` is not installed.
        AddressInUse: another program uses the port.
        TransportError: this machine does not have the address.
    """
    source, own = monitor_of(node), Address.parse(address)
    check_bool("console", console)
    hosts = [text("allowed_hosts", host) for host in as_list("allowed_hosts", allowed_hosts)]
    require_extra("http", "aiohttp", "the HTTP port")
    for module in ("aiohttp.web", "prometheus_client"):
        with suppress(ModuleNotFoundError):
            # On the event loop, these slow imports would delay the heartbeats of the node.
            await asyncio.to_thread(import_module, module)
    from raftify.monitoring.routes import serve_port  # noqa: PLC0415 - optional

    async with serve_port(source, own, hosts, console=console):
        yield
