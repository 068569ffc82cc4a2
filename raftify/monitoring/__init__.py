"""Status, health checks, Prometheus metrics and the web console.

This code presents the reports of nodes. A node creates its report in `health/`.

poller.py           asks all members for their reports
cluster_status.py   derives the status of the cluster from the reports
links.py            combines the views that both ends have of a link
causes.py           reduces the problems to one for each fault
console.py          the web console; its page is in `static/`

source.py           finds the monitor of a node
http.py             `serve_http`
routes.py           the routes of that port
export.py           `export_metrics`
prometheus.py       converts a report to metrics

addon.py            the private class through which an add-on extends these tools and the CLI
"""

from typing import Final

#: Seconds after which the console shows a node as not answering. Together with the intervals of
#: the polls and of the messages to a page, the page shows a frozen node within a second.
ANSWER_TIMEOUT: Final = 0.5
