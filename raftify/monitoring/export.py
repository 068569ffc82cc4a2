"""`export_metrics`: adds a node to a registry of prometheus_client.

This is the public entry point for a program that serves its metrics itself, so it opens no port;
`http.py` does that. It imports the optional prometheus_client only when it is called.
`prometheus.py` has the metrics, and removes the node from the registry when the `with` block ends.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from raftify.errors.arguments import require_extra
from raftify.monitoring.source import monitor_of

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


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
