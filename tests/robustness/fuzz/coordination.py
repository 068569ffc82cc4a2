"""Targets for the state machine of the coordination service, and for its session header."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from io import BytesIO
from random import Random
from typing import Any, get_type_hints
from unittest.mock import patch

from raftify import errors
from raftify.coordination.store import key_values, protocol
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.state import Coordination
from raftify.raft import sessions
from tests.robustness.fuzz.inputs import chance, changed_msgpack, damaged, number, steps, value

_METHODS = [*protocol.COMMANDS.values(), *protocol.QUERIES.values()]
SETTINGS = [*protocol.SETTINGS.values()]
#: A client of etcd can write the keys of the primitives.
_KEYS = [
    *(b"queues/a/" + rest for rest in (b"ready/x", b"taken/x", b"items/x", b"keys/a", b"dead/x")),
    *(b"queue-timers/0" + rest for rest in (b"x", b"0" * 19 + b"/queues/a/ready/x")),
]


@cache
def _parameters(name: str) -> list[Any]:
    hints = get_type_hints(getattr(Coordination, name))
    return [hint for parameter, hint in hints.items() if parameter != "return"]


def request(random: Random, method: protocol.StoreMethod, state: Coordination) -> bytes:
    known = [*state.sorted_keys[-8:], *_KEYS]
    arguments = [value(random, hint, known) for hint in _parameters(method.name)]
    tokens = [*state.leases, *(kv.mod_revision for kv in state.values.values())]
    for position, argument in enumerate(arguments):
        if type(argument) is int and tokens and chance(random, 0.5):
            arguments[position] = random.choice(tokens)
    return method.key + b" " + changed_msgpack(random, protocol.encode(arguments), 0.1)


class Member:
    """A state machine with its sessions, as the node drives them."""

    def __init__(self, snapshot: bytes = b"") -> None:
        self.machine = CoordinationMachine()
        self.table = sessions.SessionTable(self.machine)
        if snapshot:
            table, rest = sessions.split_snapshot(BytesIO(snapshot))
            self.table.restore(table)
            self.machine.read_snapshot(rest)

    def apply(self, index: int, entry: bytes) -> bytes:
        self.machine.entry_index = index
        data = self.table.begin(entry) if entry.startswith(sessions.SESSION_PREFIX) else entry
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


@patch.object(key_values, "RESULT_BYTES", 1000)
@patch.object(key_values, "_FEW_KEYS", 1)
def commands(random: Random) -> None:
    """No entry raises, a failed one has no effect, and a restored member stays equal."""
    member, restored, session_id = Member(), Member(), 0
    for each in (member, restored):
        each.machine.state.set_limit("history_bytes", 20_000)
    if chance(random, 0.3):
        for each in (member, restored):
            each.machine.state.set_limit("data_bytes", 3000)
    for index in steps(random):
        method, state = random.choice(_METHODS), member.machine.state
        entry, before = request(random, method, state), state.digest()
        if method.key in protocol.QUERIES:
            with suppress(errors.RejectEntry):
                _is_failure(method, member.machine.query(entry))
            assert state.digest() == before
            continue
        protocol.entry_text(entry)
        if has_header := chance(random, 0.4):
            entry = _stamped(random, _header(random, session_id) + entry)
        result = member.apply(index + 1, entry)
        assert restored.apply(index + 1, entry) == result
        if isinstance(result, sessions.Rejection):
            result.error()
        elif has_header and len(result) == 8:
            session_id = int.from_bytes(result)
        elif not has_header and _is_failure(method, result):
            assert state.digest() == before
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
        entry = sessions.REQUEST.pack(sessions.SESSION_PREFIX, *request, lowest)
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
    return damaged(random, sessions.REQUEST.pack(sessions.SESSION_PREFIX, *numbers), 0.1)


def _stamped(random: Random, entry: bytes) -> bytes:
    """The leader replaces the stamp of a client."""
    if not entry.startswith(sessions.SESSION_PREFIX):
        return entry
    delta, cluster = random.choice((0, 10**5, 10**6, 10**9)), chance(random, 0.05)
    stamp = sessions.STAMP.pack(sessions.SESSION_PREFIX, False, 10**15, delta, cluster)
    return stamp + entry[len(stamp) :]


def _is_failure(method: protocol.StoreMethod, result: bytes) -> bool:
    """The machine reports its own defects as CommandFailed, which is raised here."""
    try:
        method.decode_result(result, errors.CommandFailed)
    except (errors.Rejected, errors.ConfigError):
        return True
    return False


def any_entry(random: Random) -> bytes:
    """Return a request as a client sends it, possibly with a header that has a stamp."""
    entry = request(random, random.choice([*_METHODS, *SETTINGS]), Coordination())
    if chance(random, 0.5):
        numbers = number(random), number(random), 1
        stamp = sessions.STAMP.pack(sessions.SESSION_PREFIX, chance(random, 0.5), *numbers)
        entry = stamp + _header(random, 0)[len(stamp) :] + entry
    return entry[: random.randrange(60)] if chance(random, 0.1) else entry
