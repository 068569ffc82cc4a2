"""The results of a chaos test as text and as JSON."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from tests.robustness.chaos.runner import Findings


def as_json(all_findings: Sequence[Findings]) -> dict[str, Any]:
    """Return all results, including each single fault."""
    return {
        "wrong": [wrong for findings in all_findings for wrong in findings.wrong],
        "summary": summary(all_findings),
        "drills": [_as_dict(findings) for findings in all_findings],
    }


def _as_dict(findings: Findings) -> dict[str, Any]:
    return {**vars(findings), "incidents": [asdict(i) for i in findings.incidents]}


def summary(all_findings: Sequence[Findings]) -> dict[str, Any]:
    """Return the totals of all clusters."""
    counts = sum((Counter(f.counts) for f in all_findings), Counter[str]())
    histories = sum((Counter(f.histories) for f in all_findings), Counter[str]())
    return {
        "faults": sum(len(f.incidents) for f in all_findings),
        "kills": sum("kill" in i.fault for f in all_findings for i in f.incidents),
        **counts,
        "events": dict(sum((f.events for f in all_findings), Counter[str]())),
        "histories": dict(histories),
        "lost writes": sum(len(f.lost) for f in all_findings),
        "duplicate writes": sum(len(f.duplicated) for f in all_findings),
        "applied rejected writes": sum(len(f.applied_rejected) for f in all_findings),
    }


def as_text(all_findings: Sequence[Findings]) -> str:
    """Return a table of the faults and the totals."""
    lines = []
    for findings in all_findings:
        lines += _fault_table(findings)
    total = summary(all_findings)
    errors = [w for f in all_findings for w in f.wrong]
    has_wrong_writes = (
        total["lost writes"] or total["duplicate writes"] or total["applied rejected writes"]
    )
    is_linearizable = set(total["histories"]) == {"linearizable"}
    lines += [
        f"faults: {total['faults']:,}, of them with kill -9: {total['kills']:,}",
        "operations: " + ", ".join(f"{total.get(k, 0):,} {k}" for k in _KINDS),
        (
            f"lost writes: {total['lost writes']}, duplicate writes: {total['duplicate writes']}, "
            f"applied rejected writes: {total['applied rejected writes']}"
        ),
        (
            f"linearizable: {'yes' if is_linearizable else 'NO'} "
            f"({sum(total['histories'].values()):,} histories checked)"
        ),
    ]
    if total["events"]:
        lines.append("disks: " + ", ".join(f"{n:,} {k}" for k, n in total["events"].items()))
    if errors or has_wrong_writes or not is_linearizable:
        lines += ["", "FAILED:", *errors]
    return "\n".join(lines)


_KINDS = (
    "writes acknowledged", "writes with unknown outcome", "writes rejected",
    "reads", "failed reads",
)  # fmt: skip


def _fault_table(findings: Findings) -> list[str]:
    lines = [
        (
            f"{findings.size} nodes; {findings.network}; {findings.volume}; "
            f"{findings.seconds / 60:.1f} minutes"
        ),
        "",
        "| fault | times | unavailable, median s | worst | settled, median s | worst | new terms |",
        "|---|---:|---:|---:|---:|---:|---:|",
    ]
    for name in sorted({incident.fault for incident in findings.incidents}):
        incidents = [i for i in findings.incidents if i.fault == name]
        if incidents:
            gaps, durations = [i.unavailable for i in incidents], [i.seconds for i in incidents]
            lines.append(
                f"| {name} | {len(incidents)} | {statistics.median(gaps):.2f} | {max(gaps):.2f} "
                f"| {statistics.median(durations):.1f} | {max(durations):.1f} "
                f"| {sum(i.terms for i in incidents)} |"
            )
    return [*lines, ""]
