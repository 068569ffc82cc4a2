"""Log entries as text and as JSON."""

from __future__ import annotations

import json

import pytest

from raftify.cli.format import bytes_content, preview, view_entry
from raftify.core.confchange_codec import encode_conf_change, encode_conf_change_v2
from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    Entry,
    EntryType,
)
from raftify.settings.peers import Peer
from raftify.wire.records import (
    RejectFailed,
    Release,
    ReserveId,
    SetAddresses,
    SetRelease,
    encode_command,
    encode_peers,
)
from raftify.wire.tags import UNTAGGED, tag_context

ADD, REMOVE, LEARN = (
    ConfChangeType.ADD_NODE,
    ConfChangeType.REMOVE_NODE,
    ConfChangeType.ADD_LEARNER_NODE,
)


def change_entry(change: ConfChangeV2) -> Entry:
    return Entry(EntryType.CONF_CHANGE_V2, data=encode_conf_change_v2(change))


@pytest.mark.parametrize(
    ("entry", "kind", "text", "content"),
    [
        (Entry(data=b"SET a 1"), "normal", "SET a 1", {"data": "SET a 1"}),
        (Entry(data="größe".encode()), "normal", "größe", {"data": "größe"}),
        (Entry(data=b"\x00\xff"), "normal", "0x00ff", {"data_hex": "00ff"}),
        (Entry(data=b"\x1b[31m"), "normal", "0x1b5b33316d", {"data_hex": "1b5b33316d"}),
        (Entry(), "no-op", "(first entry of a new leader)", {}),
        (Entry(context=b"\x00"), "normal", "(empty)", {"data": ""}),  # of release 0.3
        (Entry(context=UNTAGGED), "normal", "(empty)", {"data": ""}),
        (
            Entry(data=b"\x00\xff", context=tag_context(bytes(12), 1, 1)),
            "normal",
            "0x00ff",
            {"data_hex": "00ff"},
        ),
        (
            Entry(context=encode_command(ReserveId("10.0.0.4:1"))),
            "internal",
            "reserve a node id for 10.0.0.4:1",
            {"command": "reserve_id", "identity": "10.0.0.4:1"},
        ),
        (
            Entry(context=encode_command(SetAddresses((Peer(2, "h:1"), Peer(3, "h:2"))))),
            "internal",
            "change addresses (node 2: h:1, node 3: h:2)",
            {
                "command": "set_addresses",
                "peers": [{"node_id": 2, "address": "h:1"}, {"node_id": 3, "address": "h:2"}],
            },
        ),
        (
            Entry(context=encode_command(SetRelease(Release(2)))),
            "internal",
            "all members have one release, with version 2",
            {"command": "set_release", "version": 2},
        ),
        (
            Entry(context=encode_command(RejectFailed(7, "KeyError"))),
            "internal",
            "entry 7 has no effect, because KeyError",
            {"command": "reject_failed", "failed_index": 7, "cause": "KeyError"},
        ),
        (
            Entry(context=encode_command(RejectFailed(7, "a", True, (9,), ((8, "b"),)))),
            "internal",
            "entry 7 has no effect, because a. It also skips the proposals among 2 later entries",
            {"command": "reject_failed", "failed_index": 7, "cause": "a", "also_skipped": [8, 9]},
        ),
        (
            Entry(
                EntryType.CONF_CHANGE,
                data=encode_conf_change(ConfChange(change_type=REMOVE, node_id=3)),
            ),
            "conf-change",
            "remove node 3",
            {"transition": "auto", "changes": [{"action": "remove", "node_id": 3}]},
        ),
        (
            change_entry(
                ConfChangeV2(
                    ConfChangeTransition.EXPLICIT,
                    (ConfChangeSingle(ADD, 4), ConfChangeSingle(LEARN, 5)),
                    encode_peers([Peer(4, "h:4")]),
                )
            ),
            "conf-change-v2",
            "add voter 4 at h:4, add learner 5 (explicit transition)",
            {
                "transition": "explicit",
                "changes": [
                    {"action": "add_voter", "node_id": 4, "address": "h:4"},
                    {"action": "add_learner", "node_id": 5},
                ],
            },
        ),
        (
            change_entry(ConfChangeV2()),
            "conf-change-v2",
            "leave the joint configuration",
            {"transition": "auto", "changes": []},
        ),
        (
            change_entry(ConfChangeV2(changes=(ConfChangeSingle(ADD, 2),), context=b"\xff\xff")),
            "conf-change-v2",
            "add voter 2",
            {"transition": "auto", "changes": [{"action": "add_voter", "node_id": 2}]},
        ),
    ],
)
def test_view_of_valid_entries(
    entry: Entry, kind: str, text: str, content: dict[str, object]
) -> None:
    view = view_entry(entry)
    assert (view.kind, view.text, view.content) == (kind, text, content)
    json.dumps(view.content)


@pytest.mark.parametrize(
    "entry",
    [
        Entry(EntryType.CONF_CHANGE_V2, data=b"\xff\xff"),
        Entry(EntryType.CONF_CHANGE, data=b"\xff\xff"),
        Entry(context=b"\xff\xff"),
    ],
)
def test_view_of_unreadable_entries(entry: Entry) -> None:
    view = view_entry(entry)
    assert view.kind == "unreadable"
    assert view.content["data_hex"] == "ffff"
    assert view.content["fault"] == view.text != ""


@pytest.mark.parametrize(
    ("data", "limit", "shown"),
    [
        (b"abcdef", 6, "abcdef"),
        (b"abcdef", 3, "abc…"),
        ("aé".encode(), 2, "a…"),
        (b"\xff" * 4, 2, "0xffff…"),
        (b"ok\n", None, "0x6f6b0a"),
    ],
)
def test_preview_never_splits_a_character(data: bytes, limit: int | None, shown: str) -> None:
    assert preview(data, limit) == shown


def test_incomplete_character_is_binary_data() -> None:
    assert bytes_content("é".encode()[:1]) == {"data_hex": "c3"}
