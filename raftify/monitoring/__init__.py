"""The status of a cluster, the web console, and the HTTP port of a node."""

from typing import Final

#: Seconds. With the intervals of polls and messages, a page shows a frozen node within a second.
ANSWER_TIMEOUT: Final = 0.5
