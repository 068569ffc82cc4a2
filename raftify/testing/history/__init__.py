"""Linearizability checking of client histories.

Provisional: a minor release can change this module.

`Recorder` records the operations of clients as a `History`. `check` decides whether the history is
linearizable with respect to a `Model`. `save_html` visualizes the result.
Functions such as `monotonic_reads` check weaker guarantees.

Example:
    recorder = Recorder()
    with recorder.call("client 1", KeyValue.put("x", 1)):
        await client.put("x", 1)
    with recorder.call("client 2", KeyValue.get("x")) as call:
        call.ok(await client.get("x"))
    check(recorder.history(), KeyValue()).assert_linearizable()

See docs/guide/testing.md.

The files, in the order of reading:

    history.py           the operations that clients have called, and their recorder
    models.py            the sequential objects that specify the results
    linearizability.py   the checker, and the checks of single guarantees
    search.py            its search for a valid order, and the check of a known order
    diagram.py           draws the result
"""

from raftify.testing.history.diagram import save_html
from raftify.testing.history.history import Call, History, Operation, Outcome, Recorder
from raftify.testing.history.linearizability import (
    Anomaly,
    CheckResult,
    Inconclusive,
    NotLinearizable,
    Verdict,
    applied_once,
    assert_no_anomalies,
    check,
    monotonic_reads,
    no_failed_writes_applied,
    no_lost_writes,
    no_phantom,
    read_your_writes,
)
from raftify.testing.history.models import Effect, FifoQueue, KeyValue, Model

__all__ = [
    "Anomaly",
    "Call",
    "CheckResult",
    "Effect",
    "FifoQueue",
    "History",
    "Inconclusive",
    "KeyValue",
    "Model",
    "NotLinearizable",
    "Operation",
    "Outcome",
    "Recorder",
    "Verdict",
    "applied_once",
    "assert_no_anomalies",
    "check",
    "monotonic_reads",
    "no_failed_writes_applied",
    "no_lost_writes",
    "no_phantom",
    "read_your_writes",
    "save_html",
]
