"""The sessions of replicated objects and their limits, without a cluster."""

from __future__ import annotations

import itertools

import pytest
from msgspec import msgpack

from addons.objects.tests.support.states import all_records
from raftify.callers import REQUEST, SESSION_PREFIX
from raftify.errors.sessions import SESSION_TTL
from raftify.sessions import OPEN_ENTRY
from raftify_objects import State, command
from raftify_objects.leader import sessions
from raftify_objects.leader.executor import Executor, ExecutorJob, Request
from raftify_objects.leader.sessions import Refusal
from raftify_objects.state.definition import definition_of
from raftify_objects.store.records import SESSIONS
from raftify_objects.store.replica import Replica


class Counter(State):
    value: int = 0

    @command
    def add(self, padding: int) -> tuple[int, bytes]:
        self.value += 1
        return self.value, bytes(padding)


ADD = definition_of(Counter).commands["add"]


class Leader:
    """Executes each batch, and applies it at once."""

    def __init__(self) -> None:
        self.replica, self.elapsed, self.counter = Replica(None), 0.0, itertools.count(1)
        self.owner = b"honest  "
        self.replica.reset()
        self.replica.entry_is_from_leader = True
        self.executor = Executor(definition_of(Counter), self.replica.reader, lambda: 0.0)
        self.run()

    def run(self, *data: bytes) -> list[bytes | Refusal]:
        requests = [Request(one, 0.0, self.elapsed, owner=self.owner) for one in data]
        job = ExecutorJob((1, next(self.counter)), "uid", 0.0, False, 1 << 30, requests)
        batch = self.executor.run(job)
        self.replica.apply(batch.entry)
        return batch.results

    def open(self) -> int:
        (result,) = self.run(OPEN_ENTRY)
        assert isinstance(result, bytes)
        return int.from_bytes(result)

    def add(self, session: int, *numbers: int, lowest: int = 0, padding: int = 0) -> list[object]:
        call = ADD.encode_call((padding,), {})
        results = self.run(
            *(REQUEST.pack(SESSION_PREFIX, session, number, lowest) + call for number in numbers)
        )
        return [ADD.decode_result(r)[0] if isinstance(r, bytes) else r.name for r in results]

    def records(self) -> dict[bytes, bytes]:
        return {k: v for k, v in all_records(self.replica).items() if k.startswith(SESSIONS)}

    def totals(self) -> list[int]:
        """Return the number of sessions, and the bytes of their results."""
        totals: list[int] = msgpack.decode(self.records()[SESSIONS + b"a"])[:2]
        return totals


def test_requests_run_once_in_any_order() -> None:
    leader = Leader()
    session = leader.open()
    assert leader.add(session, 5, 2, 5) == [1, 2, 1]
    assert leader.add(session, 3, 2, 0, 5) == [3, 2, 4, 1]
    assert leader.add(session, 2, 3, 4, 1, lowest=3) == ["NO_RESULT", 3, 5, "NO_RESULT"]
    assert leader.add(session + 1, 0) == ["EXPIRED"]


@pytest.mark.parametrize("batches", [3, 30])
def test_confirmed_results_are_deleted(batches: int) -> None:
    leader = Leader()
    session = leader.open()
    for number in range(batches):
        leader.add(session, number)
    leader.add(session, batches, lowest=batches)
    results = {k: v for k, v in leader.records().items() if k.startswith(SESSIONS + b"r")}
    ((key, value),) = results.items()
    assert leader.totals() == [1, len(key) + len(value) + sessions._RECORD_OVERHEAD]


@pytest.mark.parametrize(
    ("limit", "size"), [("MAX_SESSION_BYTES", 2500), ("MAX_TOTAL_BYTES", 5000)]
)
def test_a_request_whose_result_was_dropped_never_runs_again(
    monkeypatch: pytest.MonkeyPatch, limit: str, size: int
) -> None:
    monkeypatch.setattr(sessions, limit, size)
    leader = Leader()
    session = leader.open()
    assert leader.add(session, 0, 1, 2, padding=1000) == [1, 2, 3]
    assert leader.add(session, 3) == [4]
    assert leader.add(session, 0, 1, 2, 3, padding=1000) == [1, 2, "NO_RESULT", 4]
    assert leader.totals()[1] < 2500


def test_a_session_that_confirms_nothing_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSION_BYTES", 100)
    leader = Leader()
    session = leader.open()
    assert leader.add(session, *range(50))[-1] == 50
    assert leader.add(session, 50, 49) == ["TOO_MANY", 50]
    leader.add(session, 50, lowest=50)
    assert leader.add(session, 50, lowest=50) == [51]


def test_unused_sessions_expire_in_bounded_steps() -> None:
    leader = Leader()
    kept, *unused = (leader.open() for _ in range(100))
    leader.add(unused[0], 0)
    leader.elapsed = SESSION_TTL - 1
    for number in range(2):
        leader.add(kept, number)
    assert leader.totals()[0] == 100
    leader.elapsed += 61
    leader.add(kept, 2)
    assert 1 < leader.totals()[0] < 100
    leader.add(kept, 3, lowest=3)
    assert (leader.totals()[0], len(leader.records())) == (1, 4)
    assert leader.add(unused[0], 0) == ["EXPIRED"]


def test_a_new_session_replaces_the_oldest_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 6)
    leader, ids = Leader(), []
    for leader.elapsed in range(4):
        ids.append(leader.open())
    assert [leader.add(session, 0)[0] for session in ids] == ["EXPIRED", 1, 2, 3]


def test_another_caller_cannot_read_confirm_use_or_keep_a_session() -> None:
    leader = Leader()
    session, honest = leader.open(), leader.owner
    assert leader.add(session, 0) == [1]
    leader.owner = b"attacker"
    assert leader.add(session, 0, 1) + leader.add(session, 5, lowest=5) == ["EXPIRED"] * 3
    leader.owner = honest
    assert leader.add(session, 0, 1) == [1, 2]
    leader.owner = b"attacker"
    for leader.elapsed in (400, 800):
        leader.add(session, 0)
    assert (leader.totals(), len(leader.records())) == ([0, 0], 1)


@pytest.mark.parametrize("flooder", [b"attacker", b"honest  "])
def test_a_flood_of_new_sessions_removes_no_used_session(
    monkeypatch: pytest.MonkeyPatch, flooder: bytes
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 20)
    leader = Leader()
    used, new, honest = leader.open(), leader.open(), leader.owner
    leader.add(used, 0)
    leader.owner, leader.elapsed = flooder, 1
    for _ in range(25):
        leader.run(*[OPEN_ENTRY] * 4)
    assert leader.totals()[0] <= 11
    leader.owner = honest
    assert leader.add(used, 0) + leader.add(new, 0) == [1, "EXPIRED" if flooder == honest else 2]
    leader.owner = b"newcomer"
    assert isinstance(leader.add(leader.open(), 0)[0], int)


@pytest.mark.slow
def test_new_sessions_outlast_further_registrations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a flood removes each new session of another program before its first request."""
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 400)
    leader = Leader()
    for _ in range(200):
        leader.add(leader.open(), 0)
    new = []
    for leader.elapsed in range(1, 51):
        new.append(leader.open())
    assert [leader.add(session, 0)[0] for session in new] == [*range(201, 251)]


@pytest.mark.parametrize("padding", [0, 200, 1000])
def test_the_results_of_one_caller_leave_space_for_others(
    monkeypatch: pytest.MonkeyPatch, padding: int
) -> None:
    monkeypatch.setattr(sessions, "MAX_TOTAL_BYTES", 16_000)
    monkeypatch.setattr(sessions, "MAX_STORED_BYTES", 24_000)
    leader = Leader()
    session, honest = leader.open(), leader.owner
    leader.add(session, 0)
    leader.owner = b"attacker"
    for leader.elapsed in range(30):
        hostile = leader.open()
        for number in range(4):
            leader.add(hostile, number, padding=padding)
    stored = [len(k + v) for k, v in leader.records().items() if k.startswith(SESSIONS + b"r")]
    assert 11_000 < sum(stored) + 128 * len(stored) == leader.totals()[1] < 13_000
    leader.owner = honest
    (result,) = leader.add(session, 1, padding=1000)
    assert leader.add(session, 0, 1) == [1, result] == [1, 122]
