"""`serve_http` and `export_metrics`: make a node visible to other programs.

`serve_http` opens an HTTP port, whose routes are in `console.py`. `export_metrics` is for a program
that serves its metrics itself, so it opens no port. `prometheus.py` has the metrics.

Both functions check their arguments, and only then import their optional libraries. They use only
the `NodeMonitor` of a node, which gives its health and its report to any thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from importlib import import_module
from typing import TYPE_CHECKING

from raftify.api.watch import NodeMonitor
from raftify.errors.arguments import as_list, check_bool, require_extra, text
from raftify.settings.peers import Address

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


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
    from raftify.monitoring.console import serve_port  # noqa: PLC0415 - optional

    async with serve_port(source, own, hosts, console=console):
        yield


def export_metrics(
    node: object, /, registry: CollectorRegistry | None = None
) -> AbstractContextManager[None]:
    """Export the metrics of `node` inside a plain `with` block, in asyncio and blocking programs.

    Any thread can scrape the registry. It can have several nodes; their label `address` differs.

    Args:
        node: a `Raft`, also in its blocking form. It need not run yet.
        registry: by default the global registry of prometheus_client.

    Raises:
        ConfigError: an argument is invalid, the registry has this node already, or the extra
            `prometheus` is not installed.
    """
    require_extra("prometheus", "prometheus_client", "the exporter")
    from raftify.monitoring.prometheus import register  # noqa: PLC0415 - optional

    return register(monitor_of(node), registry)


def monitor_of(node: object) -> NodeMonitor:
    """Return the monitor of a node, or of its blocking form. Raise TypeError for other objects."""
    monitor = getattr(getattr(node, "__wrapped__", node), "_monitor", None)
    if not isinstance(monitor, NodeMonitor):
        raise TypeError(f"pass a Raft, not {node!r:.60}")
    return monitor
