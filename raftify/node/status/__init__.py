"""What a node says about itself: problems, metrics, the report and health checks.

The files, in the order of reading:

    problems.py   finds and logs the problems
    metrics.py    the metrics and the health checks
    report.py     collects the `NodeReport`
"""
