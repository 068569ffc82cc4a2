"""The repair of a backup of format 1 gives the same effects as the complete log."""

from collections import Counter
from random import Random

import pytest

from raftify.core import Entry
from raftify.wire.old_formats import LostSessions
from tests.support.old_sessions import CLOCK_ENTRY, SECOND, Member, registration, request, stamped


class Log:
    """Appends entries as a leader of 0.3 did, and knows what its members have applied."""

    def __init__(self):
        self.entries = []
        self.rejected = set()
        self.applied = []
        self.term = 2
        self.time = 1_800_000_000 * SECOND
        self._member = Member()
        self.numbers = Counter()

    def append(self, data, after=None, *, noise=7):
        """Return True if `apply` receives the entry.

        `after` is the delta of the stamp. With None, the entry continues a batch.
        """
        if after is not None:
            self.time += after + noise
            data = stamped(data, self.time, after)
        index = len(self.entries) + 1
        self.entries.append(Entry(term=self.term, index=index, data=data))
        return self._member.apply(data)

    def open(self, after=1000):
        self.append(registration(), after)
        return self._member.last_session()

    def request(self, session, after=1000, *, fails=False, number=None):
        """Append the next request, as a client without concurrent calls does."""
        number = self.numbers[session] if number is None else number
        self.numbers[session] = number + 1
        data = request(session, number, b"the same data", lowest=number)
        is_applied = self.append(data, after)
        if fails:
            self.rejected.add(len(self.entries))
        elif is_applied:
            self.applied.append(len(self.entries))
        return is_applied

    def idle(self, seconds):
        for _ in range(seconds // 60):
            self.append(CLOCK_ENTRY, 60 * SECOND)

    def call_after_expiry(self, *sessions):
        for session in sessions:
            assert not self.request(session)
        for session in sessions:
            self.request(self.open(), number=self.numbers[session] - 1)

    def elect(self, after):
        self.term += 1
        self.time += after

    def replay_backup(self, *, is_repaired):
        """Return the indexes of the entries that a restored node applies."""
        empty = {
            index: Entry(term=self.entries[index - 1].term, index=index) for index in self.rejected
        }
        entries = [empty.get(entry.index, entry) for entry in self.entries]
        sessions = LostSessions()
        sessions.read(entries)
        if is_repaired:
            sessions.first_rejected = min(self.rejected)
        member = Member()
        return [entry.index for entry in map(sessions.repair, entries) if member.apply(entry.data)]


def a_failure(log, session):
    log.request(session, 3 * SECOND, fails=True)


def failures_in_a_row(log, session):
    for _ in range(8):
        log.request(session, 10 * SECOND, fails=True)


def a_client_whose_only_call_fails(log, session):
    a_failure(log, session)
    log.request(log.open(), fails=True)


def a_registration_in_the_batch_of_the_failure(log, session):
    a_failure(log, session)
    log.request(log.open(after=None))


def an_election_after_the_failure(log, session):
    log.request(session, 20_000, fails=True)
    log.elect(2 * SECOND)


def an_election_before_the_failure(log, session):
    log.elect(2 * SECOND)
    log.request(session, 20_000, fails=True)


def steps_of_the_clock(log, session):
    for step in (50_000, -3600 * SECOND):
        log.time += step
        a_failure(log, session)


def a_repetition_in_a_later_session(log, session):
    a_failure(log, session)
    later = log.open()
    for number in (0, 0, 1, 0):
        log.request(later, number=number)


def equal_programs_whose_first_call_fails(log, session):
    for _ in range(3):
        log.request(other := log.open(), fails=True)
        log.request(other)


def a_session_expires_only_with_the_lost_time(log, session):
    other = log.open()
    for _ in range(12):
        log.request(other, 59 * SECOND, fails=True)
        log.request(other)
    log.call_after_expiry(session)


def equal_programs_expire_together(log, session):
    a_failure(log, session)
    others = [log.open(), log.open()]
    for other in others * 3:
        log.request(other)
    log.idle(720)
    log.call_after_expiry(*others)


def a_session_that_had_expired_before_the_backup(log, session):
    a_failure(log, session)
    log.numbers[12345] = 40
    log.call_after_expiry(12345)


def many_clients_and_most_calls_fail(log, session):
    random, sessions = Random(0), [session]
    a_failure(log, session)
    for _ in range(2000):
        after = random.choice([None, 1000, 200_000])
        if random.random() < 0.2:
            sessions = [*sessions[-30:], log.open(after)]
        else:
            log.request(random.choice(sessions), after, fails=random.random() < 0.7)


@pytest.mark.parametrize(
    "schedule",
    [
        a_failure,
        failures_in_a_row,
        a_client_whose_only_call_fails,
        a_registration_in_the_batch_of_the_failure,
        an_election_after_the_failure,
        an_election_before_the_failure,
        steps_of_the_clock,
        a_repetition_in_a_later_session,
        equal_programs_whose_first_call_fails,
        a_session_expires_only_with_the_lost_time,
        equal_programs_expire_together,
        a_session_that_had_expired_before_the_backup,
        many_clients_and_most_calls_fail,
    ],
)
def test_the_replay_applies_the_same_entries(schedule):
    log = Log()
    session = log.open()
    log.request(session)
    schedule(log, session)
    for _ in range(2):
        log.request(log.open())
    assert log.replay_backup(is_repaired=False) != log.applied
    assert log.replay_backup(is_repaired=True) == log.applied


def test_a_failed_entry_without_a_stamp_changes_no_session():
    log = Log()
    session = log.open()
    log.request(session)
    log.request(session, None, fails=True)
    log.request(log.open(after=None))
    log.request(log.open())
    assert log.replay_backup(is_repaired=True) == log.applied
