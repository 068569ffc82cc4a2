"""kvstore without a cluster: log entries, the state machine and the list of routes."""

from __future__ import annotations

import inspect
import json
import re
from typing import Any
from unittest.mock import Mock

import pytest
from starlette.routing import Route

from examples.kvstore.commands import Command
from examples.kvstore.responses import ERROR_STATUS
from examples.kvstore.store import MAX_SESSIONS, MAX_VALUE_CHARS, KvStore
from examples.kvstore.web import KvApi
from examples.support.children import TOP
from raftify import Raft

pytestmark = pytest.mark.slow


async def put(store: KvStore, kind: Any, key: str = "k", value: str = "", **more: int) -> Any:
    return await store.apply(Command(kind, key, value, **more))


@pytest.mark.parametrize(
    "command",
    [
        Command("Set", "", ""),
        Command("Set", "ключ\0", '"\n'),
        Command("Append", "k", "v", 7, 8),
        Command("Delete", "k"),
        Command("Open"),
    ],
    ids=str,
)
def test_a_command_can_be_decoded(command: Command) -> None:
    assert Command.decode(command.encode()) == command


async def test_set_append_delete() -> None:
    store = KvStore()
    assert await put(store, "Append", value="a") == {"value": "a"}
    assert await put(store, "Append", value="b") == {"value": "ab"}
    assert await put(store, "Set", value="c") == {"value": "c"}
    assert await put(store, "Delete") == {"value": "c"}
    assert await put(store, "Delete") == {"value": None}
    assert store.get("k") is None


async def test_a_repeated_write_is_applied_once() -> None:
    store = KvStore()
    assert await put(store, "Open") == {"session": 1}
    for _ in range(3):
        assert await put(store, "Append", value="a", session=1, seq=1) == {"value": "a"}
    assert await put(store, "Append", value="b", session=1, seq=5) == {"value": "ab"}
    # A delayed write, which the client has given up.
    assert (await put(store, "Append", value="a", session=1, seq=4))["error"] == "StaleWrite"
    assert await put(store, "Append", value="b", session=1, seq=5) == {"value": "ab"}
    # Each session has its own numbers.
    assert await put(store, "Open") == {"session": 2}
    assert await put(store, "Append", value="c", session=2, seq=1) == {"value": "abc"}
    # Snapshots contain the results, because a write can be repeated after a restart.
    other = KvStore()
    other.restore(store.snapshot())
    assert await put(other, "Append", value="c", session=2, seq=1) == {"value": "abc"}
    assert await put(other, "Open") == {"session": 3}


async def test_the_least_recently_used_session_expires() -> None:
    store = KvStore()
    for _ in range(MAX_SESSIONS):
        await put(store, "Open")
    await put(store, "Set", session=1, seq=1)
    await put(store, "Open")
    assert (await put(store, "Set", session=2, seq=1))["error"] == "SessionExpired"
    assert await put(store, "Set", session=1, seq=2) == {"value": ""}
    assert len(json.loads(store.encode())["sessions"]) == MAX_SESSIONS


async def test_the_size_of_values_is_limited() -> None:
    store = KvStore()
    await put(store, "Set", value="x" * MAX_VALUE_CHARS)
    assert (await put(store, "Append", value="x"))["error"] == "ValueTooLarge"
    assert len(store.get("k") or "") == MAX_VALUE_CHARS


@pytest.mark.parametrize(
    "data",
    [
        b"null", b"[]", b"{}", b'{"Set":{}}', b'{"Set":{"key":"k"}}',
        b'{"Set":{"key":"k","value":"v","more":""}}', b'{"Set":["key","value"]}',
        b'{"Set":{"key":"k","value":"v"},"Delete":{"key":"k"}}', b'{"Get":{"key":"k"}}',
        b'{"Set":{"key":1,"value":"v"}}', b'{"Set":{"key":"\\ud800","value":"v"}}',
        b'{"Set":{"key":"k","value":"v"},"session":1}',
        b'{"Set":{"key":"k","value":"v"},"session":0,"seq":0}',
        b'{"Set":{"key":"k","value":"v"},"session":true,"seq":1}',
        b'{"Set":{"key":"k","value":"v"},"session":1,"seq":1e400}',
        b'{"Open":{},"session":1,"seq":1}',
    ],
    ids=lambda data: repr(data[:40]),
)  # fmt: skip
def test_an_invalid_write_is_refused(data: bytes) -> None:
    write = json.loads(data)
    with pytest.raises(ValueError, match=r"must|surrogate"):
        Command.from_json(write)


def test_the_readme_lists_every_route() -> None:
    text = (TOP / "examples" / "kvstore" / "README.md").read_text()
    documented = re.findall(r"^\| `(GET|POST) (/\S+)`", text, re.MULTILINE)
    raft = Mock(spec=Raft)
    routes = KvApi(raft, "127.0.0.1:2", is_protected=False).create_app().routes
    existing = [
        (method, r.path) for r in routes if isinstance(r, Route) for method in r.methods or ()
    ]
    assert sorted(documented) == sorted(pair for pair in existing if pair[0] != "HEAD")


async def test_every_error_of_the_store_has_a_status() -> None:
    source = inspect.getsource(inspect.getmodule(KvStore) or KvStore)
    assert {name for name in ERROR_STATUS if f'"{name}"' in source} == set(ERROR_STATUS)
