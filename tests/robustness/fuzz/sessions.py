"""Targets for the replay of the session entries in a log of release 0.3."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

from raftify.wire import old_formats as sessions
from raftify.wire.records import Release, encode_header
from tests.robustness.fuzz.inputs import chance, damaged, key, number, steps
from tests.support import old_sessions
from tests.support.old_sessions import ANYONE, HEADER, PREFIX, Member, after_snapshot

#: The length of the prefix and the stamp in a header.
_STAMP_END = 24


def session_entries(random: Random) -> None:
    """No entry raises, also with a damaged header, and a restored member stays equal."""
    tables = [sessions.StoredSessions(), sessions.StoredSessions()]
    session_id = 0
    for index in steps(random):
        entry = _header(random, session_id) + key(random)
        if chance(random, 0.2):
            entry = old_sessions.registration()
            session_id = old_sessions.session_id(index)
        elif chance(random, 0.2) and len(entry) >= HEADER.size:
            entry = _stamped(random, entry)
        first, second = (_replay(table, entry, index) for table in tables)
        assert first == second
        if chance(random, 0.1):
            tables[1] = after_snapshot(tables[1])
    assert encode_header(Release(), tables[0]) == encode_header(Release(), tables[1])


def _replay(table: sessions.StoredSessions, entry: bytes, index: int) -> bytes | None:
    """Return the data that `apply` receives."""
    data = table.begin(table.translate(entry), index)
    table.finish()
    return data


@patch.multiple(sessions, _MAX_PENDING=5, _MAX_SLOTS=32)
def session_table(random: Random) -> None:
    """At the limits, no header raises, no request runs twice, and a restored table stays equal."""
    member = Member()
    restored = Member()
    opened = [(ANYONE, 0)]
    applied = set[tuple[int, int]]()
    for _ in steps(random, 80):
        owner, session_id = random.choice(opened[-4:])
        if chance(random, 0.3):
            owner = bytes([random.randrange(3)] * 8)
            session_id = 0
        request = session_id, number(random)
        lowest = number(random) if chance(random, 0.2) else 0
        entry = old_sessions.request(*request, b"", lowest=lowest, owner=owner)
        entry = _stamped(random, entry) if chance(random, 0.1) else entry
        is_applied = member.apply(entry)
        assert restored.apply(entry) == is_applied
        if is_applied:
            assert request not in applied
            applied.add(request)
        elif not session_id:
            opened.append((owner, member.last_session()))
        assert member.snapshot() == restored.snapshot()
        if chance(random, 0.2):
            restored.sessions = after_snapshot(restored.sessions)


def _header(random: Random, session_id: int) -> bytes:
    """Return a header without a stamp. A leader of 0.3 has replaced the stamp of a client."""
    chosen = random.choice((session_id, session_id, 0, 1, 2))
    header = old_sessions.request(chosen, number(random), b"", lowest=number(random))
    return header[:_STAMP_END] + damaged(random, header[_STAMP_END:], 0.1)


def _stamped(random: Random, entry: bytes) -> bytes:
    return old_sessions.stamped(entry, 10**15, random.choice((0, 10**5, 10**6, 10**9)))


def any_entry(random: Random) -> bytes:
    """Return the data of a proposal, possibly with a session header that has a stamp."""
    entry = key(random)
    if chance(random, 0.5):
        stamp = HEADER.pack(PREFIX, number(random), number(random), ANYONE, 0, 0, 0)[:_STAMP_END]
        entry = stamp + _header(random, 0)[_STAMP_END:] + entry
    return entry[: random.randrange(HEADER.size)] if chance(random, 0.1) else entry
