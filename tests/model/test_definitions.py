"""Types of `State` classes, their snapshots and their checksums, without a cluster."""

import os
import pickle
import subprocess
import sys
import weakref
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag
from pathlib import Path
from typing import Any, Literal, NamedTuple, NewType, TypedDict
from unittest.mock import Mock
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

from examples.support.children import TOP
from raftify import CommandFailed, ReservedId, State, command, context
from raftify.errors import ConfigError, RejectEntry, StateMachineError
from raftify.model.replica.digest import digest_of, sample_digest
from raftify.model.replica.replica import Replica
from raftify.model.schema import pickling
from raftify.model.schema.results import decode_result
from tests.support.states import Bank, started

Colour = Enum("Colour", ["RED", "GREEN"])
Access = Flag("Access", ["READ", "WRITE"])
UserId = NewType("UserId", int)


class Point(NamedTuple):
    x: int
    y: int


class Options(TypedDict):
    size: int


@dataclass(frozen=True, slots=True)
class Key:
    name: str


@dataclass
class Tree:
    children: "list[Tree]"


def call(replica: Replica[Any], name: str, *args: object) -> Any:
    method = replica.definition.commands[name]
    return decode_result(replica.apply(method.encode_call(args, {})), method, replica.definition)


def restored(replica: Replica[Any]) -> Any:
    other: Replica[Any] = Replica(replica.definition.kind)
    other.restore(replica.snapshot())
    assert digest_of(other.state) == digest_of(replica.state)
    return other.state


def box_of(hint: Any) -> type[State]:
    class Box(State):
        items: list[hint] = field(default_factory=list)

        @command
        def put(self, item: hint) -> hint:
            self.items.append(item)
            return item

    return Box


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bytes, b"\x00\xff"),
        (float, 1.5),
        (int | None, None),
        (Literal["a"], "a"),
        (UserId, 7),
        (datetime, datetime(2030, 1, 2, 3, 4, 5, 6, UTC)),
        (date, date(2030, 1, 2)),
        (timedelta, timedelta(days=-1, microseconds=1)),
        (UUID, UUID(int=7)),
        (Decimal, Decimal("1.10")),
        (Colour, Colour.RED),
        (Access, Access.READ | Access.WRITE),
        (Point, Point(1, 2)),
        (Options, {"size": 1}),
        (set[Key], {Key("a"), Key("b")}),
        (Tree, Tree([Tree([])])),
        (dict[tuple[int, ...], Any], {(1, 2): {"a": [None]}}),
    ],
)
def test_values_survive_a_call_and_a_snapshot(hint: Any, value: object) -> None:
    replica = started(box_of(hint))
    for copy in (call(replica, "put", value), restored(replica).items[0]):
        assert (type(copy), copy) == (type(value), value)


@pytest.mark.parametrize(
    "hint", [Path, object, Callable[[], int], list[complex], Key | Tree, deque[int]]
)
def test_unsupported_types_fail_when_the_class_is_defined(hint: Any) -> None:
    with pytest.raises(ConfigError, match=r"Box\.(items|put) has (the|a) type"):
        box_of(hint)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("x: int", "needs a default"),
        ("x: collections.defaultdict[str, int] | None = None", "a read would add keys"),
        ("x: enum.Enum('E', {'A': frozenset('a')}) | None = None", "numbers or strings"),
        ("x: dataclasses.make_dataclass('E', [], bases=(Exception,)) = None", "cannot be repl"),
        ("x: list[int] = []", "default_factory"),
        ("x = {}", "no type hint"),
        ("x = collections.deque()", "no type hint"),
        ("x: int = 0\nclass B(A):\n x = []", "B.x .* no type hint"),
        ("pass\nclass B:\n x: list[int] = []\nclass C(B, A): ...", "B.x is not replicated"),
        ("@command\n def f(self, x): ...", "`x` of A.f has no type hint"),
        ("@command\n def f(self, *x: int): ...", "use a list"),
        ("@command\n async def f(self): ...", "without `async`"),
        ("@command(raises=KeyError)\n def f(self): ...", "tuple of exception"),
        ("@command(raises=(TimeoutError,))\n def f(self): ...", "differ between machines"),
        ("@command(raises=(csv.Error, copy.Error))\n def f(self): ...", "same name"),
        ("@functools.cache\n @command\n def f(self): ...", "first decorator"),
        ("@migration(version=1)\n def f(self): ...", "2 or higher"),
    ],
)
def test_mistakes_in_a_class(body: str, message: str) -> None:
    modules = "collections, copy, csv, dataclasses, enum, functools"
    with pytest.raises(ConfigError, match=message):
        exec(f"import {modules}\nfrom raftify import *\nclass A(State):\n {body}", {})


@dataclass(slots=True)
class Mixed(State):
    queue: deque[Tree] = field(default_factory=lambda: deque(maxlen=5))
    by_name: dict[str, list[Tree]] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    price: float = 0
    other: Any = None

    @command
    def add(self, name: str) -> int:
        tree = Tree([])
        tree.children.append(tree)
        self.queue.append(tree)
        self.by_name[name] = [tree]
        self.counts[name] = 1 << 100
        self.other = context().now.astimezone(ZoneInfo("UTC"))
        return self.counts[name]

    @command
    def leave(self) -> None:
        sys.exit(3)


def test_a_snapshot_keeps_shared_objects_and_exact_types() -> None:
    replica = started(Mixed)
    with pytest.raises(CommandFailed, match="has run, but its result cannot be encoded"):
        call(replica, "add", "a")
    with pytest.raises(CommandFailed, match="SystemExit"):
        call(replica, "leave")
    state = restored(replica)
    assert state.queue[0] is state.by_name["a"][0] is state.queue[0].children[0]
    assert (state.queue.maxlen, type(state.price)) == (5, int)
    assert state.counts == {"a": 1 << 100}
    replica.state.other = Path()
    with pytest.raises(ConfigError, match="Path, which cannot be replicated"):
        replica.snapshot()


@pytest.mark.parametrize("function", [os.system, eval, getattr, type])
def test_a_snapshot_cannot_name_a_function(function: object) -> None:
    with pytest.raises(ConfigError, match="not allowed"):
        pickling.loads(pickle.dumps(function), started(Bank).definition)


def test_a_large_state_is_written_in_small_parts() -> None:
    class File(list[int]):
        def write(self, data: bytes) -> int:
            self.append(len(data))
            return len(data)

    replica, sizes = started(Bank), File()
    replica.state.accounts = {str(i): i for i in range(200_000)}
    replica.write_snapshot(sizes)
    assert max(sizes) < 100_000 < sum(sizes) / 10


def test_samples_cover_different_parts_of_a_large_state() -> None:
    first = Bank({str(i): i for i in range(30_000)})
    second = Bank({**first.accounts, "20000": 0})
    assert {sample_digest(first, i) == sample_digest(second, i) for i in range(10)} == {True, False}


def test_an_instance_is_an_ordinary_object() -> None:
    bank = Bank({"ann": 3})
    assert (bank.transfer("ann", "bob", 1), bank.balance("bob"), bank.lottery()[1]) == (2, 1, 0)
    with pytest.raises(ConfigError, match="only available in a command"):
        context()


@pytest.mark.real
def test_the_codec_is_loaded_on_use_and_checksums_ignore_the_hash_seed() -> None:
    program = (
        "import sys, raftify; assert 'msgspec' not in sys.modules\n"
        "from raftify.model.replica.digest import digest_of\n"
        "print(digest_of([set('abcdefgh')]).hex())"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "12345"}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=TOP, env=environment)
    assert output.decode().strip() == digest_of([set("abcdefgh")]).hex()


@dataclass(unsafe_hash=True, slots=True)
class Person:
    key: Key
    friends: "set[Person]" = field(default_factory=set, compare=False)
    not_set: str = field(init=False, compare=False)


def test_a_snapshot_with_a_cycle_of_sets_and_an_unset_field() -> None:
    replica, ann = started(box_of(Person)), Person(Key("ann"))
    ann.friends.add(Person(Key("bob"), {ann}))
    replica.state.items.append(ann)
    assert replica.digest()
    (copy,) = restored(replica).items
    assert ann in copy.friends.pop().friends
    assert not hasattr(copy, "not_set")


@dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Price, Price(1)),
        (Tree, type("Oak", (Tree,), {})([])),
        (Key, {"name": "a"}),  # each member would compute the defaults of omitted fields
        (dict[UUID, Key], {str(UUID(int=7)): {"name": "a"}}),
    ],
)
def test_an_argument_that_would_change_is_invalid(hint: Any, value: object) -> None:
    with pytest.raises(ConfigError, match=r"argument `item` .* would"):
        call(started(box_of(list[hint])), "put", [value])


@pytest.mark.parametrize("depth", [101, 100_000])
def test_deep_arguments_are_rejected(depth: int) -> None:
    replica = started(box_of(Any))
    assert call(replica, "put", [[ReservedId(1)]] * 500) == [[1]] * 500
    key = replica.definition.commands["put"].key.encode()
    with pytest.raises(RejectEntry, match="levels of nesting"):
        replica.apply(key + b" " + b"\x91" * depth + b"\x01")


def test_the_caller_rejects_a_deep_argument() -> None:
    value: list[object] = []
    for _ in range(100):
        value = [value]
    with pytest.raises(ConfigError, match=r"argument `item` .* levels of nesting"):
        call(started(box_of(Any)), "put", value)


def test_the_checksum_of_many_cycles() -> None:
    """Visiting each path would take 30! steps."""
    replica, trees = started(box_of(Tree)), [Tree([]) for _ in range(30)]
    for tree in (*trees, root := Tree([])):
        tree.children += trees
    replica.state.items.append(root)
    before = digest_of(restored(replica))
    trees[7].children[3] = trees[4]
    assert digest_of(replica.state) != before


def test_the_checksum_ignores_whether_a_constant_is_shared() -> None:
    key = Key("a")
    assert digest_of([key, key]) == digest_of([Key("a"), Key("a")])


def test_a_sample_ignores_whether_a_constant_with_a_cycle_is_shared() -> None:
    first, second, box = Tree([]), Tree([]), box_of(Tree)
    for tree in (first, second):
        tree.children.append(tree)
    shared, copied = box(), box()
    vars(shared)["items"], vars(copied)["items"] = [first, first], [first, second]
    assert sample_digest(shared, 1) == sample_digest(copied, 1)


class Raising(State):
    @command(raises=(Exception,))
    def group(self) -> None:
        raise ExceptionGroup("several", [ValueError(1)])


def test_an_exception_that_cannot_be_created_again() -> None:
    with pytest.raises(CommandFailed, match="ExceptionGroup: several"):
        call(started(Raising), "group")


class Growing(State):
    trees: list[Tree] = field(default_factory=list)

    @command
    def grow(self) -> None:
        in_state, in_frame = Tree([]), Tree([])
        in_state.children.append(in_state)
        self.trees.append(in_state)
        ALLOCATED[:] = map(weakref.ref, (in_state, in_frame))
        raise MemoryError


ALLOCATED: list[weakref.ref[Tree]] = []


def test_a_memory_error_frees_the_memory_of_the_command() -> None:
    """Otherwise gRPC has no memory, and aborts the process while the members decide."""
    replica = started(Growing)
    with pytest.raises(StateMachineError, match=r"Growing\.grow raised MemoryError") as caught:
        call(replica, "grow")
    assert [reference() for reference in ALLOCATED] == [None, None], caught


def test_a_memory_error_in_the_encoder_is_not_a_result(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = started(Bank)
    monkeypatch.setattr("raftify.model.replica.replica.encode_value", Mock(side_effect=MemoryError))
    with pytest.raises(StateMachineError):
        call(replica, "deposit", "ann", 1)
