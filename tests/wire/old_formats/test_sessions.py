"""The replay of stored sessions makes the decisions that the members of release 0.3 have made."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter

import pytest

from raftify.wire import old_formats as sessions
from tests.support.old_sessions import (
    CLOCK_ENTRY,
    PREFIX,
    SECOND,
    Member,
    after_snapshot,
    owner_of,
    registration,
    request,
    stamped,
)

ANN, BOB, EVE = map(owner_of, ("ann", "bob", "eve"))


class Log(Member):
    def open(self, owner: bytes) -> int:
        assert not self.apply(registration(owner))
        return self.last_session()

    def call(self, owner: bytes, session: int, number: int, *, lowest: int = 0) -> bool:
        """Return True if `apply` receives the request."""
        return self.apply(request(session, number, lowest=lowest, owner=owner))


def after(seconds: int) -> bytes:
    return stamped(CLOCK_ENTRY, 1, seconds * SECOND)


def test_a_repeated_or_confirmed_request_is_skipped() -> None:
    log = Log()
    session = log.open(ANN)
    assert [log.call(ANN, session, number) for number in (0, 2, 0, 2)] == [True, True, False, False]
    assert log.call(ANN, session, 3, lowest=3)
    assert not any(log.call(ANN, session, number) for number in range(4))
    assert log.call(ANN, session, 1 << 63, lowest=1 << 63)


def test_a_request_far_beyond_the_pending_ones_is_skipped() -> None:
    log = Log()
    session = log.open(ANN)
    assert not log.call(ANN, session, 65_536)
    assert log.call(ANN, session, 65_535)


def test_an_incomplete_header_is_skipped() -> None:
    assert sessions.StoredSessions().begin(PREFIX + b"short", 1) is None


def test_a_session_expires_after_ten_idle_minutes() -> None:
    log = Log()
    session = log.open(ANN)
    log.apply(after(600))
    assert log.call(ANN, session, 0)
    log.apply(after(660))
    assert not log.call(ANN, session, 1)


def test_the_stamp_of_a_cancelled_entry_counts_once() -> None:
    log = Log()
    retried = Log()
    entry = stamped(request(log.open(ANN), 0, owner=ANN), 1, 400 * SECOND)
    retried.open(ANN)
    assert retried.sessions.begin(entry, 2) == b"a"
    retried.sessions.cancel(entry)
    assert log.apply(entry)
    assert retried.apply(entry)
    assert retried.snapshot() == log.snapshot()


def test_another_caller_cannot_confirm_use_or_keep_a_session() -> None:
    log = Log()
    session = log.open(ANN)
    log.open(EVE)
    assert log.call(ANN, session, 0)
    for other in (EVE, bytes(8)):
        assert not any(log.call(other, session, n, lowest=n) for n in (0, 1, 5))
    assert [log.call(ANN, session, number) for number in (0, 1)] == [False, True]
    for _ in range(2):
        log.call(EVE, session, 0)
        log.apply(after(400))
    assert not log.sessions


@pytest.mark.parametrize("flooder", [EVE, ANN], ids=["another caller", "the same caller"])
def test_a_flood_of_new_sessions_removes_no_used_session(
    monkeypatch: pytest.MonkeyPatch, flooder: bytes
) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 200)
    log = Log()
    used = log.open(ANN)
    new = log.open(ANN)
    log.call(ANN, used, 0)
    flood = [log.open(flooder) for _ in range(200)]
    assert not log.call(flooder, flood[-30], 0)
    assert log.call(ANN, used, 1)
    assert log.call(ANN, new, 0) == (flooder is EVE)
    assert log.call(BOB, log.open(BOB), 0)


def test_concurrent_registrations_replace_old_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 200)
    log = Log()
    for _ in range(50):
        log.call(ANN, log.open(ANN), 0)
    new = [log.open(ANN) for _ in range(3)]
    assert all(log.call(ANN, session, 0) for session in new)


@pytest.mark.slow
def test_a_new_session_outlasts_thousands_of_registrations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 40_000)  # the owner has half; a new session takes 4
    log = Log()
    for _ in range(5000):
        log.call(ANN, log.open(ANN), 0)
    new = log.open(ANN)
    for _ in range(2400):
        log.open(ANN)
    assert log.call(ANN, new, 0)


def test_a_flood_of_new_sessions_leaves_half_of_the_slots_to_used_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 2000)  # the owner has half; a used session takes 5
    log = Log()
    used = []
    for _ in range(200):
        used.append(log.open(ANN))
        log.call(ANN, used[-1], 0)
    for _ in range(1000):
        log.open(ANN)
    assert all(log.call(ANN, session, 1, lowest=1) for session in used[-98:])
    assert not log.call(ANN, used[0], 1, lowest=1)


@pytest.mark.parametrize(("owners", "requests"), [(1, 0), (600, 0), (600, 1), (8, 90)])
def test_the_memory_stays_below_the_limit(
    monkeypatch: pytest.MonkeyPatch, owners: int, requests: int
) -> None:
    slots = 1024  # 1/256 of the real limit
    monkeypatch.setattr(sessions, "_MAX_SLOTS", slots)
    log = Log()
    first = 1 << 62
    tracemalloc.start()
    try:
        for i in range(600 // max(requests // 4, 1)):
            owner = (i % owners).to_bytes(8)
            session = log.open(owner)
            for number in range(first, first + requests):
                log.call(owner, session, number, lowest=first)
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert used < 320 * slots


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_members_agree_despite_snapshots(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 70)
    monkeypatch.setattr(sessions, "_MAX_PENDING", 12)
    rng = random.Random(seed)
    runs = Counter[tuple[int, int]]()
    plain = Log()
    restarted = Log()
    known: list[tuple[bytes, int]] = []
    for _ in range(1000):
        choice = rng.random()
        if choice < 0.08 or not known:
            owner = rng.choice([ANN, BOB, EVE])
            known.append((owner, plain.open(owner)))
            restarted.open(owner)
        elif choice < 0.11:
            entry = after(rng.randrange(400))
            plain.apply(entry)
            restarted.apply(entry)
        else:
            owner, session = rng.choice(known[-8:])
            number = rng.randrange(16)
            lowest = rng.choice([0] * 9 + [number])
            is_applied = plain.call(owner, session, number, lowest=lowest)
            assert restarted.call(owner, session, number, lowest=lowest) == is_applied
            runs[session, number] += is_applied
        if rng.random() < 0.2:
            restarted.sessions = after_snapshot(restarted.sessions)
            assert restarted.snapshot() == plain.snapshot()
            assert restarted.sessions._slots == plain.sessions._slots
        assert plain.sessions._slots <= 70
    assert set(runs.values()) == {0, 1}
