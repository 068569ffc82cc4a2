"""A command takes effect completely or not at all, whatever its code does."""

from __future__ import annotations

import ctypes
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import msgpack

from addons.objects.tests.support.stores import CONTEXT, Scripted, Store
from raftify.errors import ConfigError, QueryFailed, StorageCorrupted, UnsupportedCommand
from raftify_objects.errors import CommandFailed
from raftify_objects.state import context as scopes
from raftify_objects.state.context import Interrupted, context
from raftify_objects.state.tables.table import Table
from raftify_objects.state.transaction import MAX_TRANSACTION_BYTES, run_command
from raftify_objects.store.records import LoggedTransaction


@dataclass
class Account:
    balance: int


class Shop(Scripted):
    t: Table[int, list[int]]
    accounts: Table[str, Account]
    blobs: Table[int, bytes]
    count: int = 0
    notes: list[str] = []  # noqa: RUF012 - a default is copied


@pytest.fixture
def store() -> Store:
    return Store(Shop)


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["s.t[1] = v = []; v.append(7)"], {1: [7]}),
        (["s.t[1] = []", "a, b = s.t[1], s.t[1]; a += [1]; b += [2]"], {1: [1, 2]}),
        (["s.t.setdefault(1, []).append(7)"], {1: [7]}),
        (["s.t[1] = [7]", "s.t[2] = s.t.pop(1)"], {2: [7]}),
        (["s.t[1] = []", "for v in s.t.values(): v.append(7)"], {1: [7]}),
        (["s.t.update({1: [], 2: []})", "for k in s.t: del s.t[k]"], {}),
        (["s.t[1] = [1]", "for k in s.t: s.t[k + 1] = []"], {1: [1], 2: []}),
        (["s.t[1] = [1]", "v = s.t[1]; s.t.clear(); v.append(2)"], {}),
        (["s.t[1] = [1]", "del s.t[1]; s.t.clear(); s.t[1] = [1]"], {1: [1]}),
        (["try: s.t[1] = []; s.t[2]\nexcept KeyError: pass"], {1: []}),
    ],
)
def test_ordinary_python(store: Store, commands: list[str], expected: object) -> None:
    for code in commands:
        store.execute(code)
    assert store.read(lambda s: dict(s.t)) == expected


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("1 / 0", r"Shop\.run raised ZeroDivisionError"),
        ("raise SystemExit(3)", "SystemExit: 3"),
        ("raise KeyboardInterrupt", "KeyboardInterrupt"),
        ("raise MemoryError", "MemoryError"),
        ("raise Corrupted('of the user')", "raised StorageCorrupted"),
        ("def f(): f()\nf()", "RecursionError"),
        ("s.t = {}", r"the table Shop\.t cannot be replaced"),
        ("s.cuont = 1", r"Shop\.cuont is not a field.* use `count`"),
        ("s._cache = 1", "is not a field"),
        ("del s.count", "cannot be deleted"),
        ("s.count = '1'", r"had no effect: .*Shop\.count"),
        ("s.t['1'] = []", "invalid key '1'"),
        ("s.t[2] = s.t", r"had no effect: .*Shop\.t\[2\]: expected list"),
        ("s.t[2] = [1, '2']", r"Shop\.t\[2\]\[1\]: expected int"),
        ("s.accounts['a'].balanse = 5", r"Shop\.accounts\['a'\]\.balanse"),
        ("s.blobs[1] = s.blobs[2] = bytes(1 << 20)", "exceed 2 MiB.* Split the work"),
        ("s.notes = ['x' * (2 << 20)]", r"exceed 2 MiB.*Shop\.notes .* Table"),
        ("raise KeyError(bytes(2 << 20))", "Put less data into the exception"),
    ],
)
def test_a_failed_command_changes_nothing(store: Store, code: str, message: str) -> None:
    store.execute("s.accounts['a'] = a", a=Account(1))
    with pytest.raises(CommandFailed, match=message):
        store.execute(f"s.count += 1; s.t[1] = []\n{code}", Corrupted=StorageCorrupted)
    assert store.outcome.changes is None


def test_a_declared_exception_reaches_the_caller(store: Store) -> None:
    with pytest.raises(LookupError, match="eve"):
        store.execute("s.count += 1; s.accounts['eve']")
    assert store.outcome.changes is None


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (lambda _: bytes(MAX_TRANSACTION_BYTES), "read the data with a query"),
        (lambda _: object(), r"the result of Shop\.run"),
        (lambda s: s.t.scan(), "return a copy"),
    ],
)
def test_an_invalid_result_changes_nothing(store: Store, result: Any, message: str) -> None:
    with pytest.raises(CommandFailed, match=message):
        store.call(lambda s: s.t.update({1: []}) or result(s))
    assert store.outcome.changes is None


@pytest.mark.parametrize("limit", ["MAX_TOUCHED_RECORDS", "MAX_TOUCHED_BYTES"])
def test_a_command_cannot_catch_a_limit(
    store: Store, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    store.execute("s.t.update({n: [] for n in range(9)})")
    monkeypatch.setattr(scopes, limit, 5)
    with pytest.raises(CommandFailed, match="Split the work"):
        store.execute("for n in range(9):\n try: s.t[n].append(1)\n except Exception: pass")


def test_only_changes_are_written_and_their_size_is_known(store: Store) -> None:
    store.execute("s.t[1] = [1]; s.blobs[1] = bytes(70_000); s.count = 5")
    outcome = store.outcome
    assert outcome.changes is not None
    encoded = msgpack.encode(LoggedTransaction(1 << 60, outcome.command, outcome.changes))
    assert 0 <= outcome.size - len(encoded) - len(outcome.result) < 200
    assert outcome.growth > 70_000
    store.execute(
        "s.t[1].sort(); s.count = 5; s.notes; s.t[2] = []; del s.t[2]; s.accounts.clear()"
    )
    assert store.outcome.changes is None
    store.execute("s.count += 1")
    assert store.outcome.growth == 0
    store.execute("s.blobs.delete_range(0); s.blobs[2] = bytes(60_000)")
    assert store.outcome.growth == -10_002


def test_a_large_field_causes_a_warning(store: Store) -> None:
    store.execute("s.notes.append('x' * 32_000); s.blobs[1] = bytes(50_000)")
    assert not store.outcome.large_field
    store.execute("s.notes.append('x' * 1000)")
    warning = store.outcome.large_field
    assert warning is not None
    assert warning.text.startswith("Shop.notes has 32 KiB")
    assert "reads all of it, and each change writes all of it" in warning.text
    assert warning.text.endswith("declare it as a Table")


def test_a_memory_error_frees_the_objects_of_the_command(store: Store) -> None:
    references: list[weakref.ref[Account]] = []

    def grow(state: Shop) -> None:
        state.accounts["a"] = stored = Account(1)
        local = Account(2)
        references.extend(map(weakref.ref, (stored, local)))
        raise MemoryError

    with pytest.raises(CommandFailed):
        store.call(grow)
    assert [reference() for reference in references] == [None, None]


@pytest.mark.parametrize("code", ["s.count", "s.t.get(1)", "len(s.t)", "s.t.first()"])
def test_an_error_of_the_store_passes_although_it_is_caught(store: Store, code: str) -> None:
    store.view = Mock(**{f"{name}.side_effect": StorageCorrupted for name in ("get", "scan")})
    with pytest.raises(StorageCorrupted):
        store.execute(f"try: {code}\nexcept BaseException: raise KeyError")


def test_an_interruption_passes_although_it_is_caught(store: Store) -> None:
    def stubborn(state: Shop) -> None:
        with suppress(BaseException):
            thread = ctypes.c_ulong(threading.get_ident())
            ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(Interrupted))
            while True:
                pass
        state.count += 1

    for run in (store.call, store.query, store.read):
        with pytest.raises(Interrupted):
            run(stubborn)


@pytest.mark.parametrize("call", [b"", b"\xc1", ("nothing", {}), ("look", {}), ("run", {"x": 1})])
def test_an_unknown_call_has_no_effect(store: Store, call: object) -> None:
    data = call if isinstance(call, bytes) else msgpack.encode(call)
    outcome = run_command(store.definition, store.view, data, CONTEXT)
    with pytest.raises(UnsupportedCommand):
        store.definition.commands["run"].decode_result(outcome.result)


def test_a_read_shows_the_state_and_cannot_call_a_command(store: Store) -> None:
    store.execute("s.t[1] = [1]")
    assert store.read(repr).endswith(
        "t=Table({1: [1]}), accounts=Table({}), blobs=Table({}), count=0, notes=[])"
    )
    with pytest.raises(QueryFailed, match=r"a read cannot call the command Scripted\.run"):
        store.read(lambda s: s.run())
    with pytest.raises(QueryFailed, match="ZeroDivisionError"):
        store.query(lambda s: 1 / s.count)


def started(state: Shop) -> object:
    next(iterator := iter(state.t))
    return iterator


@pytest.mark.parametrize(
    ("escape", "use"),
    [
        (lambda s: s, lambda s: s.count),
        (lambda s: s, lambda s: setattr(s, "count", 1)),
        (lambda s: s, lambda s: s.look()),
        (lambda s: s.t, lambda t: t[1]),
        (lambda s: s.t, lambda t: t.clear()),
        (lambda s: s.t, len),
        (lambda s: s.t.values(), list),
        (lambda s: s.t.scan(), next),
        (started, next),
    ],
)
def test_an_object_cannot_be_used_after_its_transaction(
    store: Store, escape: Callable[[Any], object], use: Callable[[Any], object]
) -> None:
    store.execute("s.t.update({1: [], 2: []})")
    with pytest.raises(ConfigError, match="return a copy"):
        store.read(escape)
    for run in (store.call, store.read):
        kept: list[object] = []
        run(lambda s, kept=kept: kept.extend([escape(s), s.count, s.t[1]]))  # type: ignore[misc]
        with pytest.raises(ConfigError, match="only during its command or read"):
            use(kept[0])


def test_the_context(store: Store) -> None:
    found = store.read(lambda _: (context().revision, context().now.timestamp(), context().elapsed))
    assert found == (7, 1000, 5)
    with pytest.raises(ConfigError, match="only available in a command"):
        context()
