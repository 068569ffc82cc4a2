"""Finds the `NodeMonitor` of a `Raft`.

`serve_http` and `export_metrics` accept a `Raft`, also in its blocking form. They use only its
monitor, which gives the health and the report of the node to any thread. An object without a
monitor raises TypeError.
"""

from __future__ import annotations

from raftify.api.monitor import NodeMonitor


def monitor_of(node: object) -> NodeMonitor:
    """Return the monitor of a node, or of its blocking form."""
    monitor = getattr(getattr(node, "__wrapped__", node), "_monitor", None)
    if not isinstance(monitor, NodeMonitor):
        raise TypeError(f"pass a Raft, not {node!r:.60}")
    return monitor
