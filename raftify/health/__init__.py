"""The report of a node about itself, its problems, and its answer to health checks.

metrics.py              reads the metrics without waiting for the core
problems.py             finds the problems of the node, and logs them
machine_reports.py      checks the problems and the counts that the state machine reports
report.py               collects the `NodeReport`
readiness.py            answers the health checks
probes.py               measures this node and its links, and exchanges the results
automatic_transfer.py   starts a transfer if the leader is slow, or has a negative priority
lost_leader.py          suspects a silent leader whose machine does not answer
parts.py                creates the parts of a node that are in this folder
"""
