"""A run is the same log as its single entries, wherever it is divided."""

from itertools import combinations_with_replacement
from unittest.mock import patch

import pytest

from raftify.core import Entry, EntryType, Message, MessageType
from raftify.core.raft_log import Unstable
from raftify.core.runs import count_entries, cut, singles, term_at
from raftify.core.step import validate_message
from raftify.errors import CommittedLogConflict, MalformedMessage
from tests.core.network import storage_with_log, take_messages
from tests.support.core.raw_nodes import new_raw_node

RUNS = [
    Entry(term=1, index=3, data=b"a", context=b"tag", more=(b"b", b"c", b"d")),
    Entry(term=2, index=7),
    Entry(term=2, index=8, data=b"e", more=(b"f",)),
]
SINGLES = [
    Entry(term=1, index=3, data=b"a", context=b"tag"),
    Entry(term=1, index=4, data=b"b"),
    Entry(term=1, index=5, data=b"c"),
    Entry(term=1, index=6, data=b"d"),
    Entry(term=2, index=7),
    Entry(term=2, index=8, data=b"e"),
    Entry(term=2, index=9, data=b"f"),
]


def test_each_proposal_has_its_own_index():
    assert singles(RUNS) == SINGLES
    assert count_entries(RUNS) == len(SINGLES)
    assert [term_at(RUNS, each.index) for each in SINGLES] == [each.term for each in SINGLES]


def test_each_part_of_the_runs_is_that_part_of_the_log():
    for low, high in combinations_with_replacement(range(1, 12), 2):
        assert singles(cut(RUNS, low, high)) == [e for e in SINGLES if low <= e.index < high]


def test_a_conflict_and_a_write_can_end_inside_an_unstable_run():
    unstable = Unstable(3)
    unstable.truncate_and_append(RUNS)
    unstable.truncate_and_append([Entry(term=3, index=6)])
    unstable.stable_entries(4, 1)
    assert unstable.entries == [SINGLES[2], Entry(term=3, index=6)]
    assert (unstable.offset, unstable.end) == (5, 7)


@pytest.mark.parametrize(
    "entries",
    [
        [Entry(term=1, index=3, data=b"a", more=(b"b",)), Entry(term=1, index=4)],
        [Entry(term=1, index=3, data=b"a", more=(b"",))],
        [Entry(EntryType.CONF_CHANGE_V2, term=1, index=3, more=(b"b",))],
    ],
    ids=["overlap", "empty proposal", "membership change"],
)
def test_an_invalid_run_is_refused(entries):
    with pytest.raises(MalformedMessage):
        validate_message(Message(MessageType.APPEND, term=1, log_term=1, index=2, entries=entries))


def append_of_run(count):
    run = Entry(term=1, index=2, data=b"a", more=(b"b",) * (count - 1))
    return Message(MessageType.APPEND, from_=2, term=3, log_term=1, index=1, entries=[run])


@pytest.mark.parametrize("commit", [1, 100, 201])
def test_a_repeated_run_needs_few_terms_from_the_storage(commit):
    """After a restart, each term costs the decoding of a whole run, on the event loop."""
    storage = storage_with_log((1, 2, 3), [1] * 201, commit=commit)
    raw = new_raw_node(storage)
    with patch.object(type(storage), "term", autospec=True, side_effect=type(storage).term) as term:
        raw.step(append_of_run(200))
    assert term.call_count < 20
    assert take_messages(raw)[0].index == (commit if commit > 1 else 201)


def test_a_conflict_inside_a_repeated_run_is_found():
    terms = [1, 1, 1, 2, 2]
    log = new_raw_node(storage_with_log((1, 2, 3), terms, commit=1)).raft.raft_log
    assert log.find_conflict(append_of_run(4).entries) == 4
    with pytest.raises(CommittedLogConflict):
        new_raw_node(storage_with_log((1, 2, 3), terms, commit=5)).step(append_of_run(4))
