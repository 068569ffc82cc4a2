"""Status, health checks, Prometheus metrics and the web console.

This code presents the reports of nodes. A node creates its report in `node/status/`. The exported
names are the two functions that serve a report, and the types in a report.

poller.py         asks all members for their reports
observations.py   keeps the responses, and finds the leader and the links; the types of the status
diagnosis.py      derives the status from the responses: the rules for the problems of a cluster

serve.py          `serve_http` and `export_metrics`
console.py        the HTTP routes: health checks, metrics, and the web console in `static/`
prometheus.py     converts a report to metrics
"""

from typing import TYPE_CHECKING, Final

from raftify._exports import import_lazily as _import_lazily
from raftify.settings.peers import ClusterView
from raftify.transport.interface import Health
from raftify.wire.report import (
    LatencyHistogram,
    NodeReport,
    PeerMetrics,
    Problem,
    ProblemKind,
    ReportedEntry,
    ReportedEvent,
    RunningState,
)

#: `__getattr__` imports these on first use. The commands that run no node start faster then.
_LAZY: Final = {"export_metrics": "serve:export_metrics", "serve_http": "serve:serve_http"}

if TYPE_CHECKING:
    from raftify.monitoring.serve import export_metrics, serve_http
else:

    def __getattr__(name: str) -> object:
        return _import_lazily(globals(), _LAZY, name)


__all__ = [
    "ClusterView",
    "Health",
    "LatencyHistogram",
    "NodeReport",
    "PeerMetrics",
    "Problem",
    "ProblemKind",
    "ReportedEntry",
    "ReportedEvent",
    "RunningState",
    "export_metrics",
    "serve_http",
]

#: Seconds after which the console shows a node as not answering. Together with the intervals of
#: the polls and of the messages to a page, the page shows a frozen node within a second.
ANSWER_TIMEOUT: Final = 0.5
