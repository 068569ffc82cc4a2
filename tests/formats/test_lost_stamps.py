"""The repair of a backup of format 1 gives the same sessions as the complete log."""

import pytest

from raftify.core import Entry
from raftify.formats.lost_stamps import LostStamps
from raftify.sessions import OPEN_ENTRY, STAMP, Rejection, SessionTable
from raftify.wire.session_header import REQUEST, SESSION_PREFIX
from tests.compatibility.programs import Words

SECOND = 1_000_000


class Log:
    """Appends entries as a leader of 0.3 did, and knows what its members have applied."""

    def __init__(self):
        self.entries = []
        self.rejected = set()
        self.applied = []
        self.term = 2
        self.time = 1_800_000_000 * SECOND
        self._machine = Words()
        self._table = SessionTable(self._machine)
        self._number = 0

    def append(self, data, after=None, *, noise=7):
        """`after` is the delta of the stamp. With None, the entry continues a batch."""
        if after is not None:
            self.time += after + noise
            data = STAMP.pack(SESSION_PREFIX, self.time, after) + data[STAMP.size :]
        index = self._machine.entry_index = len(self.entries) + 1
        self.entries.append(Entry(term=self.term, index=index, data=data))
        return self._table.omit(data, b"applied")

    def open(self, after=1000):
        return int.from_bytes(self.append(OPEN_ENTRY, after))

    def request(self, session, after=1000, *, fails=False):
        self._number += 1
        data = REQUEST.pack(SESSION_PREFIX, session, self._number, self._number) + b"data"
        result = self.append(data, after)
        if fails:
            self.rejected.add(len(self.entries))
        elif result == b"applied":
            self.applied.append(len(self.entries))

    def elect(self, after):
        self.term += 1
        self.time += after

    def replay_backup(self, *, is_repaired):
        """Return the indexes of the entries that a restored node applies."""
        empty = {
            index: Entry(term=self.entries[index - 1].term, index=index) for index in self.rejected
        }
        entries = [empty.get(entry.index, entry) for entry in self.entries]
        stamps = LostStamps()
        stamps.read(entries)
        stamps.search(self.rejected if is_repaired else (), 0, 0, 2)
        table, applied = SessionTable(self._machine), []
        for entry in map(stamps.repair, entries):
            self._machine.entry_index = entry.index
            result = table.omit(entry.data, b"applied")
            if result == b"applied" and not isinstance(result, Rejection):
                applied.append(entry.index)
        return applied


def a_failure(log, session):
    log.request(session, 3 * SECOND, fails=True)


def failures_in_a_row(log, session):
    for _ in range(5):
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


def a_step_of_the_clock(log, session):
    log.request(session, 20_000, fails=True)
    log.time -= 3600 * SECOND


def an_expired_session(log, session):
    """Its request had no effect, and the client has repeated it in a new session."""
    other = log.open()
    for _ in range(12):
        log.request(other, 59 * SECOND, fails=True)
        log.request(other)
    log.request(session)


@pytest.mark.parametrize(
    "schedule",
    [
        a_failure,
        failures_in_a_row,
        a_client_whose_only_call_fails,
        a_registration_in_the_batch_of_the_failure,
        an_election_after_the_failure,
        an_election_before_the_failure,
        a_step_of_the_clock,
        an_expired_session,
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
