"""Checks each transaction in the log of `Ledger` against a model of plain dicts.

The model follows the descriptions in `last_edit`, and converts its accounts when the stored shape
gets another version. For example, release 1 sets a note. Release 0 then replaces that account, and
the model keeps the note. Release 2 must later find it, and a balance that was converted once.

The audit keeps the state after each entry by the id of that entry. So it also follows a cluster
that was restored from a backup: the first entry of that cluster has an earlier state as its base.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from msgspec import msgpack

from addons.objects.tests.robustness.simulation.audit import Records
from addons.objects.tests.robustness.simulation.job_audit import check
from addons.objects.tests.robustness.simulation.ledgers import BAD_CARD, RELEASES, Row
from addons.objects.tests.support.states import all_records
from raftify_objects.shapes.shape import Shape
from raftify_objects.state.context import Context
from raftify_objects.state.definition import definition_of
from raftify_objects.state.tables.index_catalog import ENTRIES
from raftify_objects.state.transaction import run_function
from raftify_objects.store.records import (
    COUNT,
    FRAMEWORK,
    HEAD,
    PROGRESS,
    SESSIONS,
    SHAPE,
    ChangeEntry,
    Changes,
    EntryId,
    field_prefix,
)
from raftify_objects.store.replica import Replica
from raftify_objects.upgrades.staging import is_staged

#: By release: its version, the number of its indexes, and the newest release of its version.
VERSIONS = (1, 1, 2, 2, 3)
_INDEXES = (0, 1, 1, 2, 2)
_NEWEST = (1, 1, 3, 3, 4)
_SHAPE_NAMES = [definition_of(kind).shape.name for kind in RELEASES]
_LAST_EDIT = field_prefix("last_edit")


@dataclass(frozen=True)
class _Account:
    balance: int
    card: int
    note: int = 0
    rating: int = 0


@dataclass
class LedgerState:
    """The records after one transaction, and their model.

    Attributes:
        release: the active one. It is None before the first entry.
        calls: those that have taken effect.
        unvisited: the accounts that the last `for_each` must still visit.
        visited: those that it has visited.
    """

    records: Records = field(default_factory=Records)
    release: int | None = None
    is_moving: bool = False
    accounts: dict[int, _Account] = field(default_factory=dict)
    calls: frozenset[int] = frozenset()
    unvisited: frozenset[int] = frozenset()
    visited: frozenset[int] = frozenset()

    @property
    def is_upgrading(self) -> bool:
        return self.is_moving or PROGRESS in self.records

    def rows(self, version: int) -> list[Row]:
        """Return what a release of `version` must read."""
        check(self.release is None or VERSIONS[self.release] == version, "a read is not converted")
        return [(number, a.balance, a.card) for number, a in sorted(self.accounts.items())]


class LedgerAudit:
    """Follows the log and the callers of one run. Its methods raise CheckFailed.

    Attributes:
        state: after the last entry.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self.state = LedgerState()
        self._counts = counts
        self._entries: set[bytes] = set()
        self._after_entry: dict[EntryId, LedgerState] = {}
        self._by_revision = {0: self.state}

    def on_apply(self, data: bytes) -> bool:
        """A member has accepted an entry. Return True for a new one with a step of an upgrade."""
        if data in self._entries:
            return False
        self._entries.add(data)
        entry = msgpack.decode(data, type=ChangeEntry)
        state = self._after_entry.get(entry.base, self._by_revision[0])
        first = state
        for transaction in entry.transactions:
            state = self._after(state, transaction.changes)
            self._by_revision[transaction.revision] = state
        self._by_revision[entry.head.revision] = state
        self._after_entry[entry.head.id] = state
        self.state = state
        return bool(entry.transactions) and (first.is_upgrading or state.is_upgrading)

    def on_restore(self, replica: Replica) -> None:
        """Continue with the state of a member that was restored from a backup."""
        self.state = self._after_entry.get(replica.head.id, self._by_revision[0])
        self._counts["restores in an upgrade" if self.state.is_upgrading else "restores"] += 1

    def _after(self, old: LedgerState, changes: Changes) -> LedgerState:
        new = replace(old, records=old.records.after(changes), accounts=dict(old.accounts))
        if data := changes.records.get(SHAPE):
            self._follow_shape(new, Shape.decode(data))
        if text := msgpack.decode(changes.records.get(_LAST_EDIT) or b"\xa0"):
            _, release, action, call, *args = json.loads(text)
            check(release == old.release, f"release {release} has run on another shape")
            check(not old.is_upgrading, f"`{action}` has run during an upgrade")
            _edit(new, action, call, *args)
            self._counts[action] += 1
        self._counts["steps"] += new.is_upgrading
        if not new.is_moving:
            _check_accounts(new)
        if not new.is_upgrading:
            _check_other_records(new)
        return new

    def _follow_shape(self, state: LedgerState, shape: Shape) -> None:
        old = state.release
        new = _SHAPE_NAMES.index(shape.name)
        had_moves = state.is_moving
        state.release = new
        state.is_moving = bool(shape.moves)
        if old is None or old == new:
            self._counts["discarded upgrades"] += old == new and not (had_moves or shape.is_staging)
            return
        check(VERSIONS[new] >= VERSIONS[old], "a lower version has become active")
        self._counts["rollbacks" if new < old else "skips" if new > old + 1 else "upgrades"] += 1
        for number, account in state.accounts.items():
            balance = account.balance
            if VERSIONS[old] < 2 <= VERSIONS[new]:
                balance = 100 * balance + 1
            if VERSIONS[old] < 3 <= VERSIONS[new]:
                check(account.card != BAD_CARD, "a failed migration has had an effect")
                balance += 50
            state.accounts[number] = replace(account, balance=balance)

    def check_read(self, release: int, revision: int, rows: list[Row], *, by_card: bool) -> None:
        """A member with `release` has answered a query. Call this after the entry is applied."""
        check(revision in self._by_revision, f"a read saw the uncommitted revision {revision}")
        expected = self._by_revision[revision].rows(VERSIONS[release])
        if by_card:
            expected.sort(key=lambda row: row[2])
        check(rows == expected, f"a read at revision {revision} saw {rows}, and not {expected}")

    def check_members(self, replicas: Iterable[Replica]) -> None:
        """Check the records of members that have applied the whole log."""
        for records in map(all_records, replicas):
            own = {k: v for k, v in records.items() if not k.startswith((HEAD, SESSIONS))}
            check(own == self.state.records, "the records of a member differ from the log")


def _edit(state: LedgerState, action: str, call: int, number: int = -1, card: int = 0) -> None:
    """Apply one command to the model."""
    assert state.release is not None
    accounts = state.accounts
    old = accounts.get(number)
    if action not in ("reward", "rewarded"):
        check(call not in state.calls, f"call {call} has taken effect twice")
        state.calls |= {call}
    if action == "put":
        kept = old or _Account(0, 0)
        note = call if state.release >= 1 else kept.note
        rating = call if state.release >= 3 else kept.rating
        accounts[number] = _Account(call, card, note, rating)
    elif action == "deposit" and old:
        accounts[number] = replace(old, balance=old.balance + 1)
    elif action == "change_card" and old:
        accounts[number] = replace(old, card=card)
    elif action == "close" and old:
        del accounts[number]
        state.unvisited -= {number}
    elif action == "repair":
        accounts.update({key: replace(each, card=100 + key) for key, each in accounts.items()})
    elif action == "reward_all":
        state.unvisited = frozenset(accounts)
        state.visited = frozenset()
    elif action == "reward":
        check(number not in state.visited, f"`for_each` has visited account {number} twice")
        accounts[number] = replace(accounts[number], balance=accounts[number].balance + 7)
        state.visited |= {number}
        state.unvisited -= {number}
    elif action == "rewarded":
        check(not state.unvisited, f"`for_each` has skipped the accounts {sorted(state.unvisited)}")


def _read(state: LedgerState, release: int, function: Any) -> Any:
    return run_function(definition_of(RELEASES[release]), state.records, function, Context(0, 0, 0))


def _check_accounts(state: LedgerState) -> None:
    """The accounts and the indexes are those of the model, also during the passes."""
    assert state.release is not None
    accounts = state.accounts

    def check_table(ledger: Any) -> None:
        found = {int(key): _Account(**asdict(each)) for key, each in ledger.accounts.items()}
        check(found == accounts, f"the accounts are {found}, and not {accounts}")
        check(len(ledger.accounts) == len(accounts), "the count of the accounts is wrong")

    def check_indexes(ledger: Any) -> None:
        by_card = sorted(accounts, key=lambda number: accounts[number].card)
        check([int(key) for key, _ in ledger.cards.between()] == by_card, "an index is wrong")
        cards = {account.card for account in accounts.values()}
        check(len(cards) == len(accounts), "a unique index has a duplicate")
        if hasattr(type(ledger), "balances"):
            expected = sorted(accounts, key=lambda number: (accounts[number].balance, number))
            found = [int(key) for key, _ in ledger.balances.between()]
            check(found == expected, "an index is wrong")

    # The newest release of the version also shows the fields that an older one must keep.
    _read(state, _NEWEST[state.release], check_table)
    if _INDEXES[state.release]:
        _read(state, state.release, check_indexes)


def _check_other_records(state: LedgerState) -> None:
    """Outside of an upgrade, no record of an upgrade, a dropped field or an old index remains."""
    assert state.release is not None
    keys = state.records.keys()
    count = len(state.accounts)
    check(not any(is_staged(key.removeprefix(COUNT)) for key in keys), "a staged record remains")
    entries = sum(key.startswith(ENTRIES) for key in keys)
    check(entries == count * _INDEXES[state.release], "the number of index entries is wrong")
    plain_fields = 2 if VERSIONS[state.release] == 1 else 1
    own = sum(not key.startswith(FRAMEWORK) for key in keys)
    check(own == count + plain_fields, "a record of a dropped or converted field remains")
