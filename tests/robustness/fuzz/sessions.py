"""Targets for the session header of an entry, and for the table of the sessions."""

from __future__ import annotations

from hashlib import sha256
from io import BytesIO
from random import Random
from unittest.mock import patch

from raftify import AbstractStateMachine, errors, sessions
from raftify.wire.session_header import REQUEST, SESSION_PREFIX
from tests.robustness.fuzz.inputs import chance, damaged, key, number, steps


class HashChain(AbstractStateMachine):
    """Its state is a hash of all applied entries. It rejects the entries of an odd length."""

    def __init__(self) -> None:
        self.state = b""

    def apply(self, data: bytes) -> bytes:
        if len(data) % 2:
            raise errors.RejectEntry("the length is odd")
        self.state = sha256(self.state + data).digest()
        return self.state

    def query(self, data: bytes) -> bytes:
        return self.state

    def snapshot(self) -> bytes:
        return self.state

    def restore(self, data: bytes) -> None:
        self.state = data


class Member:
    """A state machine with its sessions, as the node drives them."""

    def __init__(self, snapshot: bytes = b"") -> None:
        self.machine = HashChain()
        self.table = sessions.SessionTable(self.machine)
        if snapshot:
            table, rest = sessions.split_snapshot(BytesIO(snapshot))
            self.table.restore(table)
            self.machine.restore(rest.read())

    def apply(self, index: int, entry: bytes) -> bytes:
        self.machine.entry_index = index
        data = self.table.begin(entry) if entry.startswith(SESSION_PREFIX) else entry
        if data is None:
            return self.table.result
        try:
            result = self.machine.apply(data)
        except errors.RejectEntry as error:
            result = sessions.Rejection.of(error)
        if data is not entry:
            self.table.finish(result)
        return result

    def snapshot(self) -> bytes:
        return self.table.encode() + self.machine.snapshot()


def session_entries(random: Random) -> None:
    """No entry raises, also with a damaged header, and a restored member stays equal."""
    member = Member()
    restored = Member()
    session_id = 0
    for index in steps(random):
        entry = key(random)
        if has_header := chance(random, 0.4):
            entry = _stamped(random, _header(random, session_id) + entry)
        result = member.apply(index + 1, entry)
        assert restored.apply(index + 1, entry) == result
        if isinstance(result, sessions.Rejection):
            result.error()
        elif has_header and len(result) == 8:
            session_id = int.from_bytes(result)
        if chance(random, 0.1):
            restored = Member(restored.snapshot())
    assert Member(member.snapshot()).machine.state == member.machine.state
    assert member.snapshot() == restored.snapshot()


@patch.multiple(
    sessions,
    _MAX_PENDING=5,
    _MAX_SLOTS=32,
    MAX_SESSION_BYTES=2000,
    MAX_TOTAL_BYTES=4000,
)
def session_table(random: Random) -> None:
    """At the limits, no header raises, no request runs twice, and a restored table stays equal."""
    members, opened, applied = [Member(), Member()], [(bytes(8), 0)], set[object]()
    for index in steps(random, 80):
        owner, session_id = random.choice(opened[-4:])
        if chance(random, 0.3):
            owner, session_id = bytes([random.randrange(3)] * 8), 0
        request = session_id, number(random)
        lowest = number(random) if chance(random, 0.2) else 0
        entry = REQUEST.pack(SESSION_PREFIX, *request, lowest)
        entry = sessions.with_owner(entry, owner)
        entry = _stamped(random, entry) if chance(random, 0.1) else entry
        result = bytes(random.choice((0, 128, 129, 700, 1500)))
        for member in members:
            member.machine.entry_index = index
            if is_applied := member.table.begin(entry) is not None:
                member.table.finish(result)
        if is_applied:
            assert request not in applied
            applied.add(request)
        elif not session_id and len(member.table.result) == 8:
            opened.append((owner, int.from_bytes(member.table.result)))
        assert members[0].table.encode() == members[1].table.encode()
        if chance(random, 0.2):
            members[1] = Member(members[1].snapshot())


def _header(random: Random, session_id: int) -> bytes:
    numbers = random.choice((session_id, session_id, 0, 1, 2)), number(random), number(random)
    return damaged(random, REQUEST.pack(SESSION_PREFIX, *numbers), 0.1)


def _stamped(random: Random, entry: bytes) -> bytes:
    """The leader replaces the stamp of a client."""
    if not entry.startswith(SESSION_PREFIX):
        return entry
    delta = random.choice((0, 10**5, 10**6, 10**9))
    stamp = sessions.STAMP.pack(SESSION_PREFIX, 10**15, delta)
    return stamp + entry[len(stamp) :]


def any_entry(random: Random) -> bytes:
    """Return a request as a client sends it, possibly with a header that has a stamp."""
    entry = key(random)
    if chance(random, 0.5):
        stamp = sessions.STAMP.pack(SESSION_PREFIX, number(random), number(random))
        entry = stamp + _header(random, 0)[len(stamp) :] + entry
    return entry[: random.randrange(REQUEST.size)] if chance(random, 0.1) else entry
