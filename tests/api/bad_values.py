"""Invalid arguments, by kind of argument."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from examples.kvstore.log_store import SqliteStore
from raftify import ConfChangeV2, KeyValueStore, Peer
from raftify.core import ConfChangeSingle, ConfChangeType

#: The setting `max_proposal_bytes` of the tested node.
MAX_PROPOSAL_BYTES: Final = 1 << 16
_HUGE: Final = 10**400
_SURROGATE: Final = "\ud800"


class Anything:
    """An object of an unexpected type, whose `repr` contains control characters."""

    def __repr__(self) -> str:
        return "<\n%s{}\x00>"


@dataclass(frozen=True)
class Kind:
    """A valid value for an argument, and values that must be rejected."""

    valid: Any
    wrong_type: tuple[Any, ...]
    empty: tuple[Any, ...] = ()
    oversized: tuple[Any, ...] = ()
    malicious: tuple[Any, ...] = ()

    def invalid(self) -> list[tuple[str, Any]]:
        """Return all invalid values with their categories."""
        return [
            (category, value)
            for category in ("wrong_type", "empty", "oversized", "malicious")
            for value in getattr(self, category)
        ]


_NO_NUMBER: Final[tuple[Any, ...]] = ("1", b"1", [1], {}, True, Anything())
_ADDRESSES: Final = {
    "wrong_type": (7, b"127.0.0.1:1", ["127.0.0.1:1"], Anything()),
    "empty": ("", ":", ":1", "a:"),
    "oversized": ("a" * 10_000 + ":1", "a:" + "1" * 5_000),
    "malicious": (
        "nowhere", "a:0", "a:-1", "a:65536", "a:1.5", "a b:1", "a:1\n", "\x00:1", "a:\u0661",
        "unix:/tmp/x:1", "http://a:1", "::1:1", _SURROGATE + ":1", "\x1b[2J:1",
    ),
}  # fmt: skip
_MEMBERS_WRONG: Final = (
    7, "12", b"12", {"1"}, [None], [b"1"], [1.5], [[1]], {1: None}, {1: 7},
    [Peer(7, None)], [Peer("7", "a:1")], [Peer(7, "a:1", metadata="text")],  # type: ignore[arg-type]
    [Peer(7, "a:1", store_id=7)],  # type: ignore[arg-type]
)  # fmt: skip
_MEMBERS_MALICIOUS: Final = (
    {0}, {-1}, {1 << 64}, [_HUGE], [1, 1], {7: "nowhere"}, {7: _SURROGATE + ":1"}, {0: "a:1"},
    [Peer(7, "a:1", metadata=b"x" * (1 << 20))],
)  # fmt: skip

KINDS: Final[Mapping[str, Kind]] = {
    "timeout": Kind(
        1.0, _NO_NUMBER, empty=(0, 0.0), oversized=(_HUGE,),
        malicious=(-1, -_HUGE, math.nan, math.inf, -math.inf),
    ),
    "interval": Kind(
        0.1, (None, *_NO_NUMBER), oversized=(_HUGE,), malicious=(-1, math.nan, math.inf),
    ),
    "payload": Kind(
        b"valid", (None, 7, "text", [b"x"], {}, True, Anything()),
        oversized=(b"x" * (MAX_PROPOSAL_BYTES + 1),),
    ),
    "payloads": Kind([b"valid"], (None, 7, "text", b"bytes", [7], [b"x", None], Anything())),
    "query": Kind(b"valid", (None, 7, "text", [b"x"], Anything()), malicious=(b"raise", b"text")),
    "stream": Kind(b"valid", (None, 7, "text", [b"x"], Anything())),
    "service": Kind(None, (None, 7, "text", Anything())),
    "term": Kind(1, ("1", 1.5, b"1", [1], True), empty=(0,), malicious=(-1, 1 << 64, _HUGE)),
    "if_index": Kind(None, ("1", 1.5, b"1", [1], True), empty=(0,), malicious=(-1, 1 << 64)),
    "index": Kind(1, (None, "1", 1.5, b"1", [1], True), malicious=(-1, -_HUGE)),
    "own_index": Kind(None, ("1", 1.5, b"1", [1], True)),
    "node_id": Kind(
        1, (None, "1", 1.0, b"1", [1], True, Anything()), empty=(0,),
        oversized=(1 << 63, 1 << 64, _HUGE), malicious=(-1, 999),
    ),
    # Optional: without a successor, the leader selects one.
    "successor": Kind(
        1, ("1", 1.0, b"1", [1], True, Anything()), empty=(0,),
        oversized=(1 << 63, 1 << 64, _HUGE), malicious=(-1, 999),
    ),
    "new_id": Kind(
        7, (None, "7", 7.0, b"7", [7], True, Anything()), empty=(0,),
        oversized=(1 << 63, 1 << 64, _HUGE), malicious=(-1,),
    ),
    "address": Kind(
        "127.0.0.1:9", **{**_ADDRESSES, "wrong_type": (None, *_ADDRESSES["wrong_type"])},
    ),
    "own_address": Kind(None, **_ADDRESSES),
    "members_address": Kind(
        "127.0.0.1:9", **{**_ADDRESSES, "wrong_type": (None, 7, b"a:1", [7], Anything())},
    ),
    "metadata": Kind(
        b"", (None, "text", 7, [b"x"], Anything()), oversized=(b"x" * (1 << 20),),
    ),
    "flag": Kind(False, (None, "no", 1, [], Anything())),
    "identity": Kind(
        "me", (None, 7, b"me", ["me"]), oversized=("x" * 10_000,), malicious=(_SURROGATE,),
    ),
    "names": Kind(
        ["a"], (None, 7, "a", [7], [b"a"]), empty=([""],), oversized=(["x" * 10_000],),
        malicious=([_SURROGATE], ["a\nb"]),
    ),
    "program_names": Kind(["a"], (None, 7, "a", [7], [b"a"]), malicious=([_SURROGATE],)),
    "voters": Kind({1, 2}, (None, *_MEMBERS_WRONG), empty=((), {}), malicious=_MEMBERS_MALICIOUS),
    "members": Kind((), (None, *_MEMBERS_WRONG), malicious=_MEMBERS_MALICIOUS),
    "first_members": Kind({1: "127.0.0.1:9"}, (None, *_MEMBERS_WRONG), empty=({},)),
    "peers": Kind(
        {7: "127.0.0.1:9"}, (None, 7, "12", [None], [7], {1: None}, {"1": "a:1"}, Anything()),
        oversized=([Peer(7, "a:1", metadata=b"x" * (1 << 20))],),
        malicious=({0: "a:1"}, {7: "nowhere"}, {7: "a:1", 8: "a:1"}, {_HUGE: "a:1"}),
    ),
    "some_peers": Kind({7: "127.0.0.1:9"}, (None, 7), empty=({}, ())),
    "own_peers": Kind(None, (7, "12", [7], {7: None}), malicious=({0: "a:1"}, {7: "nowhere"})),
    "moved": Kind(
        {1: "127.0.0.1:9"}, (None, 7, "12", [None], [7], {1: None}, Anything()),
        malicious=({999: "a:1"}, {1: "nowhere"}, {1: _SURROGATE + ":1"}, {-1: "a:1"}),
    ),
    "own_ids": Kind(None, (7, "12", {"1"}, [None], [1.5]), malicious=({0}, {-1}, [_HUGE], [7, 7])),
    "leader_id": Kind(1, (None, "1", 1.0, b"1", [1], True), malicious=(-1, _HUGE, 999)),
    "text": Kind("", (None, 7, b"x", Anything())),
    "ids": Kind((), (None, 7, "12", {"1"}, [None], [1.5]), malicious=({0}, {-1}, [_HUGE], [7, 7])),
    "change": Kind(
        None,
        (
            7, "add 7", b"\x08", [], {}, Anything(),
            ConfChangeV2(changes=None),  # type: ignore[arg-type]
            ConfChangeV2(changes=("add",)),  # type: ignore[arg-type]
            ConfChangeV2(transition="auto"),  # type: ignore[arg-type]
            ConfChangeV2(context="text"),  # type: ignore[arg-type]
            ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.ADD_NODE, "7"),)),  # type: ignore[arg-type]
            ConfChangeV2(changes=(ConfChangeSingle("add", 7),)),  # type: ignore[arg-type]
        ),
        malicious=(
            ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.ADD_NODE, 7),), context=b"\xff"),
            ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.ADD_NODE, -1),)),
            ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.ADD_NODE, _HUGE),)),
        ),
    ),
    "transition": Kind(None, ("auto", 99, Anything())),
    "tickets": Kind([], (None, 7, "ticket", [7], {}, Anything()), empty=([],)),
    "anything": Kind(None, ()),
    "callback": Kind(print, (None, 7, "start", [])),
    "awaited": Kind(b"valid", (None, 7, "text", [b"x"], Anything())),
    "until": Kind(lambda _: True, (None, 7, "done", [])),
    "stop": Kind(None, (7, "stop", [])),
    "caller": Kind(None, (7, "shop", ("shop", True))),
    "decoder": Kind(None, (7, "mine:Entry", [])),
    "addresses": Kind(
        "127.0.0.1:9", (7, b"a:1", [7], [None], Anything()), empty=(None, "", [], [""]),
        oversized=("a" * 10_000 + ":1",), malicious=("nowhere", ["a:1", "b"], _SURROGATE + ":1"),
    ),
    "cluster_id": Kind("", (None, 7, b"x", [], Anything()), malicious=(_SURROGATE,)),
    "secret": Kind(None, (7, b"x", [7], Anything()), empty=("", []), malicious=(_SURROGATE, "pw")),
    "config": Kind(None, (7, "config", {}, Anything())),
    "source": Kind(None, (7, "seed")),
    "request": Kind(b"", (None, 7, "text", Anything())),
    "network": Kind(None, (7, "grpc", Anything(), print)),
    "logger": Kind(None, (7, "stderr", print)),
    "backend": Kind(SqliteStore, (7, "sqlite", Anything()), empty=(KeyValueStore,)),
    "fsm": Kind(None, (None, 7, "machine", Anything())),
    "storage": Kind(None, (None, 7, "./logs", Anything())),
    "directory": Kind(
        None, (7, b"logs", ["logs"], Anything()),
        malicious=("/dev/null", "a\x00b", "/proc/nothing/here"),
    ),
    "file": Kind(None, (7, b"x", []), empty=("",), malicious=("/nowhere.toml", "/dev", "a\x00b")),
    "environment": Kind({}, (7, "A=1", [1], {"RAFTIFY_TICK_INTERVAL": 7}, {7: "x"})),
}  # fmt: skip
