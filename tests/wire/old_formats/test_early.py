"""The rules that tell the two kinds of format 1 apart. tests/compatibility has real data."""

from struct import Struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftify.core.types import Entry
from raftify.storage import LogReader
from raftify.wire.old_formats import (
    EarlyHeaders,
    SessionEntry,
    StoredSessions,
    data_for_display,
    has_header,
)
from tests.compatibility.archives import unpack
from tests.support.old_sessions import HEADER, PREFIX, after_snapshot, owner_of

#: The prefix; a flag; the stamp; the owner; the session id; the number; the lowest pending number.
EARLY = Struct("<8s?QQI8sQQQ")
NOW = 1_800_000_000_000_000
SESSION = 0x1122334455667788
owners = st.sampled_from([bytes(8), *map(owner_of, "abc")])
#: From a clock that was never set up to the year 2255.
times = st.integers(1, 9 * 10**15)
deltas = st.integers(0, 10**12)


def early(data=b"data", *, time=0, delta=0, owner=bytes(8), session=SESSION, flag=False):
    checksum = 0xC0FFEE01 if time else 0
    return EARLY.pack(PREFIX, flag, time, delta, checksum, owner, session, 3, 2) + data


def later(data=b"data", *, time=0, delta=0, owner=bytes(8), session=SESSION):
    return HEADER.pack(PREFIX, time, delta, owner, session, 3, 2) + data


def without_header(data):
    return data_for_display(Entry(data=data))


@pytest.mark.slow
@given(times, deltas, owners, st.booleans(), st.binary(max_size=20))
def test_a_batch_is_translated_with_any_clock_and_any_owner(time, delta, owner, flag, data):
    headers = EarlyHeaders()
    first = early(data, time=time, delta=delta, owner=owner, flag=flag)
    second = early(data, owner=owner, flag=flag)
    assert headers.translate(first, 0) == later(data, time=time, delta=delta, owner=owner)
    assert headers.translate(second, time) == later(data, owner=owner)
    assert without_header(first) == without_header(second) == data


@pytest.mark.slow
@given(times, st.integers(1, 10**12), owners, st.binary(max_size=20), st.booleans())
def test_a_later_batch_stays_unchanged(time, delta, owner, data, follows_early):
    headers = EarlyHeaders()
    if follows_early:
        headers.translate(early(time=NOW), 0)
    for entry in (later(data, time=time, delta=delta, owner=owner), later(data, owner=owner)):
        assert headers.translate(entry, NOW * follows_early) == entry
        assert without_header(entry) == data


def test_the_request_of_an_early_client_to_a_later_leader_stays_without_effect():
    headers = EarlyHeaders()
    headers.translate(later(time=NOW), 0)
    assert headers.translate(early(), NOW) == early()


def test_no_early_stamp_follows_a_later_one():
    """One of 2**23 stamps of a caller with a name has zeros in the same places."""
    entry = later(bytes(20), time=NOW, delta=256, owner=b"\x00" + b"\x01" * 7)
    assert EarlyHeaders().translate(entry, 0) != entry
    assert EarlyHeaders().translate(entry, NOW) == entry


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (early(session=3), b"data"),  # escaped
        (early(session=2), None),  # only the add-on could write this
        (early(b"")[:-1], None),  # too short, although a later header would fit
    ],
)
def test_entries_without_a_session(entry, expected):
    sessions = StoredSessions()
    sessions.omit(SessionEntry(early(time=NOW, session=1)), 1)
    assert sessions.begin(sessions.translate(entry), 2) == expected


def test_a_snapshot_can_divide_the_early_log_at_each_entry(tmp_path):
    unpack("early-format-1", tmp_path, "bytes/crashed")
    with LogReader.open(tmp_path) as log:
        entries = [entry for entry in log.entries() if has_header(entry)]
    assert len(entries) > 100
    whole = StoredSessions()
    divided = StoredSessions()
    applied = set()
    for entry in entries:
        data = whole.begin(whole.translate(entry.data), entry.index)
        assert divided.begin(divided.translate(entry.data), entry.index) == data
        whole.finish()
        divided.finish()
        divided = after_snapshot(divided)
        if data is not None:
            applied.add(data)
    assert applied == {data_for_display(entry) for entry in entries} - {None}
