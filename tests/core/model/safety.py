"""The safety properties, which hold in each state. The first four are from figure 3 of the paper.

- Election safety: a term has at most one leader.
- Log matching: if two logs have an entry with the same index and term, they are equal up to it.
- Leader completeness: a leader has each entry that was committed in an earlier term.
- State machine safety: all nodes commit the same entry at an index.
- Linearizable reads: the index of a read covers each entry that was committed before its start.
- No fatal error: the core raises only `Rejected`. `NodeTable` checks this.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from raftify.core import Role
from tests.core.model.disk import Disk, Row

#: The results of the checks are cached, because many states of the cluster share their arguments.
CACHE_SIZE: Final = 1 << 16


class Violation(Exception):
    """The property `name` does not hold."""

    def __init__(self, name: str, details: str) -> None:
        super().__init__(f"{name}: {details}")
        self.name = name


class View(NamedTuple):
    """The part of a node that the properties read."""

    id: int
    term: int
    role: Role
    commit: int
    disk: Disk
    answers: frozenset[tuple[int, int]]


class History(NamedTuple):
    """The past of the cluster, which the nodes may have forgotten."""

    #: The term and the id of each leader.
    leaders: frozenset[tuple[int, int]] = frozenset()
    #: The committed entries by their index. All members start with a snapshot at index 1.
    log: tuple[Row, ...] = (Row(0), Row(1))
    #: The term in which each of these entries was committed.
    commit_terms: tuple[int, ...] = (0, 1)
    #: The commit index at the start of each read.
    reads: tuple[int, ...] = ()

    @property
    def commit(self) -> int:
        return len(self.log) - 1


@lru_cache(CACHE_SIZE)
def observe(history: History, view: View) -> History:
    """Return the history with the new state of one node, or raise Violation."""
    history = _observe_commits(history, view)
    if view.role is Role.LEADER:
        _check_leader(history, view)
        history = history._replace(leaders=history.leaders | {(view.term, view.id)})
    for number, index in view.answers:
        if index < history.reads[number]:
            raise Violation("linearizable reads", f"node {view.id} reads at the old index {index}")
    return history


def _observe_commits(history: History, view: View) -> History:
    disk = view.disk
    for index in range(disk.offset, view.commit + 1):
        if index > history.commit:
            log = (*history.log, disk.row(index))
            history = history._replace(log=log, commit_terms=(*history.commit_terms, view.term))
        elif not _contains(disk, index, history.log[index]):
            raise Violation("state machine safety", f"node {view.id} commits another entry {index}")
    return history


def _check_leader(history: History, view: View) -> None:
    for term, leader in history.leaders:
        if term == view.term and leader != view.id:
            raise Violation("election safety", f"nodes {leader} and {view.id} lead in term {term}")
    for index in range(view.disk.offset, history.commit + 1):
        is_earlier = history.commit_terms[index] < view.term
        if is_earlier and not _contains(view.disk, index, history.log[index]):
            raise Violation("leader completeness", f"leader {view.id} lacks entry {index}")


def _contains(disk: Disk, index: int, row: Row) -> bool:
    if index == disk.offset:  # a snapshot has only the term
        return disk.term(index) == row.term
    return index <= disk.last_index() and disk.row(index) == row


@lru_cache(CACHE_SIZE)
def check_log_matching(a: Disk, b: Disk) -> None:
    differ = False
    for index in range(max(a.offset, b.offset) + 1, min(a.last_index(), b.last_index()) + 1):
        differ = differ or a.row(index) != b.row(index)
        if differ and a.term(index) == b.term(index):
            raise Violation("log matching", f"two logs differ up to their common entry {index}")
