"""Functions for lists of consecutive entries, in which one object can be a run.

An object for each proposal would cost each member more than the proposal's `apply`. So a driver can
pass consecutive proposals as one object, a *run*. Each proposal keeps its own index.

Example: `Entry(index=7, data=a, context=tag, more=(b, c))` is the same log as the entries 7, 8 and
9, of which only 7 has a context. If the commit index is 8, `cut` returns the run (a, b) for `apply`
now, and the entry 9 later.

Invariants:

- The length of a list says nothing about its indexes. Use `Entry.end` and `count_entries`.
- Only `cut` and `singles` divide a run. A commit, a snapshot, a conflict or a failed entry can be
  inside a run, so members can divide the same log differently.
- The core creates no run. A driver that passes none sees the behaviour of raft-rs.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final

from raftify.core.types import NO_LIMIT, Entry

_INDEX: Final = attrgetter("index")


def count_entries(entries: Sequence[Entry]) -> int:
    """Return the number of indexes that `entries` have."""
    if not entries:
        return 0
    last = entries[-1]
    return last.index + len(last.more) + 1 - entries[0].index


def are_consecutive(entries: Sequence[Entry]) -> bool:
    """Return True if each item begins at the index after the previous one."""
    return len(entries) <= 1 or all(a.end == b.index for a, b in pairwise(entries))


def position_of(entries: Sequence[Entry], index: int) -> int:
    """Return the position of the last item that does not begin after `index`, or -1."""
    return bisect_right(entries, index, key=_INDEX) - 1


def term_at(entries: Sequence[Entry], index: int) -> int:
    """Return the term at `index`, which `entries` must have."""
    if entries[0].term == entries[-1].term:  # optimized: the usual case needs no search
        return entries[0].term
    return entries[position_of(entries, index)].term


def cut(entries: Sequence[Entry], low: int = 0, high: int = NO_LIMIT) -> list[Entry]:
    """Return the part of `entries` that is in `[low, high)`, as a new list."""
    if not entries or high <= low:
        return []
    first = entries[0].index
    end = entries[-1].end
    if low <= first and end <= high:
        return list(entries)
    if high <= first or end <= low:
        return []
    part = list(entries[max(position_of(entries, low), 0) : position_of(entries, high - 1) + 1])
    if part[0].index < low:
        run = part[0]
        data, *more = run.more[low - run.index - 1 :]
        part[0] = Entry(run.entry_type, run.term, low, data, more=tuple(more))
    if part[-1].end > high:
        run = part[-1]
        kept = run.more[: high - run.index - 1]
        part[-1] = Entry(run.entry_type, run.term, run.index, run.data, run.context, more=kept)
    return part


def singles(entries: Iterable[Entry]) -> list[Entry]:
    """Return the same log with one object for each index."""
    result = []
    for entry in entries:
        if not entry.more:
            result.append(entry)
            continue
        kind = entry.entry_type
        result.append(Entry(kind, entry.term, entry.index, entry.data, entry.context))
        for index, data in enumerate(entry.more, entry.index + 1):
            result.append(Entry(kind, entry.term, index, data))
    return result
