"""Status, health checks, Prometheus metrics and the web console.

This code presents the reports of nodes. A node creates its report in `raft/node/status/`.
"""

from typing import Final

#: Seconds. With the intervals of polls and messages, a page shows a frozen node within a second.
ANSWER_TIMEOUT: Final = 0.5
