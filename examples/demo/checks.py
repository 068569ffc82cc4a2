"""Compare the data on the nodes with the results that the clients received."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from examples.demo.writers import History

#: How often a node has applied each write, by the id of the write.
Counts = Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Check:
    """A check with its result."""

    name: str
    result: str
    passed: bool


def check_calls(history: History) -> Check:
    """Check that each call has returned a result, also those that the killed leader had."""
    errors = history.errors
    result = f"{len(history.acknowledged) + len(errors):,} calls, {len(errors):,} failed"
    if errors:
        result += f"; the first with {type(errors[0]).__name__}: {errors[0]}"
    return Check("no call failed", result, not errors)


def check_writes(history: History, nodes: Mapping[int, Counts]) -> list[Check]:
    """Check the writes on all nodes.

    Every node must have applied every acknowledged write exactly once, and every write with an
    unknown outcome at most once. There must be no other writes, and all nodes must have the same
    data.
    """
    acknowledged, unknown = set(history.acknowledged), set(history.unknown)
    missing = {(n, w) for n, counts in nodes.items() for w in acknowledged if w not in counts}
    repeated = {(n, w) for n, counts in nodes.items() for w, times in counts.items() if times != 1}
    repeated |= {(0, w) for w in history.repeated}
    not_sent = {w for counts in nodes.values() for w in counts} - acknowledged - unknown
    first = next(iter(nodes.values()))
    different = [n for n, counts in nodes.items() if counts != first]
    return [
        Check(
            "no acknowledged write is missing",
            f"{len(acknowledged):,} acknowledged, {_examples(missing) or '0'} missing",
            bool(acknowledged) and not missing,
        ),
        Check(
            "no write was applied twice",
            f"{_examples(repeated) or '0'} applied twice",
            not repeated,
        ),
        Check(
            "all writes were sent by a client",
            f"{_examples({(0, w) for w in not_sent}) or '0'} not sent",
            not not_sent,
        ),
        Check(
            "all nodes have the same data",
            f"{len(first):,} writes on each node" if not different else f"nodes {different} differ",
            not different,
        ),
    ]


def _examples(writes: set[tuple[int, str]]) -> str:
    """Return the number of writes and the first three, or "" if there is none."""
    if not writes:
        return ""
    examples = ", ".join(f"{w} on node {n}" if n else w for n, w in sorted(writes)[:3])
    return f"{len(writes)} ({examples}" + (", ...)" if len(writes) > 3 else ")")
