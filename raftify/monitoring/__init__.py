"""Status, health checks, Prometheus metrics and the web console.

This code presents the reports of nodes. A node creates its report in `health/`.
"""

from typing import Final

#: Seconds after which the console shows a node as not answering. Together with the intervals of
#: the polls and of the messages to a page, the page shows a frozen node within a second.
ANSWER_TIMEOUT: Final = 0.5
