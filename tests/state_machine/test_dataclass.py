"""`DataclassStateMachine` restores each value exactly, or refuses it. These tests need no node."""

from __future__ import annotations

import enum
import gc
import math
import sys
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import count
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zlib import crc32
from zoneinfo import ZoneInfo

import pytest

from raftify import ConfigError, DataclassStateMachine
from raftify.errors import UnsupportedSnapshot

T = TypeVar("T")
Release = Callable[[str], Any]


class Color(enum.Enum):
    RED = 1


class Level(enum.StrEnum):
    LOW = "low"


@dataclass
class Account:
    rate: float = 0
    items: Any = field(default_factory=list)


@dataclass(slots=True)
class Savings(Account):
    limit: int = 5


@dataclass(frozen=True, slots=True)
class Key:
    name: Any


@dataclass(eq=False)
class Box(Generic[T]):
    value: T


@dataclass
class Doubling:
    number: int

    def __post_init__(self) -> None:
        self.number *= 2


@dataclass
class Stranger:
    """No type hint names it."""


class Point(NamedTuple):
    x: int


@dataclass
class Holder(DataclassStateMachine):
    value: Account | Key | Color | Level | Box[int] | Doubling | Any = None

    def apply(self, _entry: bytes) -> None:
        pass


BERLIN = ZoneInfo("Europe/Berlin")
SCALARS: list[Any] = [
    None, True, 0, 1.0, -0.0, 1e16, 5e-324, math.inf, math.nan, 2**64 - 1, 2**70, -(10**400), "",
    'a\n\u2028"\0', "\ud83d" + "\ude00", b"\xff", Decimal("1.10"), Decimal("-0E+3"), UUID(int=5),
    date(2030, 1, 2), timedelta(-1, 2, 3), time(1, 2, 3, 4), time(2, 30, tzinfo=BERLIN),
    datetime.fromisoformat("2030-01-01"), datetime(1, 1, 1, tzinfo=UTC),
    datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN),
    datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET")),
    datetime(2030, 1, 1, tzinfo=timezone(timedelta(0), "UTC")),
    datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")), Color.RED, Level.LOW,
]  # fmt: skip
SHARED = Account()
STRUCTURES: list[Any] = [
    Account(1), Savings(1.5), [{1: SHARED}, {"a": [SHARED]}], [SHARED.items, SHARED],
    {"b": 1, "a": 2}, {1: 0, "1": 0, (1, 2): 0, Key(3): 0, date(2030, 1, 1): 0, None: 0},
    Counter(a=0, b=-1), deque([1, 2], 2),
    OrderedDict(b=1, a=2), Doubling(1), Box[int](1), {1}, frozenset({(2,)}),
]  # fmt: skip


def is_same(a: Any, b: Any, pairs: dict[int, int]) -> bool:
    """Return True for equal types, values, order and shared objects."""
    if type(a) is not type(b):
        return False
    if is_dataclass(a) or isinstance(a, list | dict | set | deque):
        if id(a) in pairs or -id(b) in pairs:
            return pairs.get(id(a)) == id(b)
        pairs |= {id(a): id(b), -id(b): id(a)}
    if is_dataclass(a):
        return all(is_same(getattr(a, f.name), getattr(b, f.name), pairs) for f in fields(a))
    if getattr(a, "maxlen", 0) != getattr(b, "maxlen", 0):
        return False
    if isinstance(a, dict):
        return is_same((*a.items(),), (*b.items(),), pairs)
    if isinstance(a, set | frozenset):
        return sorted(map(repr, a)) == sorted(map(repr, b))
    if isinstance(a, list | tuple | deque):
        return len(a) == len(b) and all(is_same(x, y, pairs) for x, y in zip(a, b, strict=True))
    return bool(a == b if type(a) is int else repr(a) == repr(b) and str(a) == str(b))


def assert_restored_exactly(value: object) -> None:
    machine = Holder(value)
    copy = Holder.decode(machine.snapshot())
    assert is_same(machine, copy, {})
    assert (machine.digest(), machine.dump()) == (copy.digest(), copy.dump())


@pytest.mark.slow
def test_each_type_is_restored_exactly() -> None:
    for value in [*SCALARS, *STRUCTURES, 10**5000, ["a line has fewer values"] * 25_000]:
        assert_restored_exactly(value)


def random_value(random: Random, made: list[Any], depth: int) -> Any:
    if made and random.random() < 0.15:
        return random.choice(made)
    if not depth or random.random() < 0.3:
        return random.choice(SCALARS)
    parts = [random_value(random, made, depth - 1) for _ in range(random.randrange(4))]
    keys = [random.choice([key, Key(key), (key, 1)]) for key in random.choices(SCALARS, k=4)]
    items = dict(zip(keys, parts, strict=False))
    values = [
        parts, tuple(parts), {*keys}, frozenset(keys), items,
        deque(parts, 5), OrderedDict(items), Counter(keys), Account(len(parts), parts),
        Savings(0.5, parts), Box(parts), Key(tuple(parts)),
    ]  # fmt: skip
    made.append(random.choice(values))
    return made[-1]


@pytest.mark.slow
def test_random_graphs_are_restored_exactly() -> None:
    for seed in range(300):
        assert_restored_exactly(random_value(Random(seed), [], 5))


def test_the_snapshot_and_the_digest_of_an_earlier_release_of_raftify() -> None:
    machine = Holder.decode(
        Path(__file__).with_name("data").joinpath("dataclass-1.jsonl").read_bytes()
    )
    assert is_same(machine, Holder([SCALARS, STRUCTURES]), {})
    assert crc32(machine.digest()) == 4176985327


def with_attribute() -> Account:
    account = Account()
    vars(account)["cache"] = 1
    return account


def with_cycle() -> Account:
    account = Account()
    account.items.append(account)
    return account


@pytest.mark.parametrize(
    "value",
    [
        with_cycle(), with_attribute(), Stranger(), Path("a"), defaultdict(int), Point(1),
        type("Subclass", (dict,), {})(), bytearray(),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_a_refusal_has_the_path_to_the_value(value: object) -> None:
    with pytest.raises(ConfigError, match=r"^Holder\.value\['ann'\]\.items\[1\]"):
        Holder({"bob": 1, "ann": Account(0, [0, value])}).snapshot()


@pytest.mark.slow
def test_the_digest_ignores_the_order_of_a_dict_and_finds_a_few_wrong_records() -> None:
    records = {f"k{n}": Account(n) for n in range(20_000)}
    machine, reordered = Holder(records), Holder(dict(reversed(records.items())))
    wrong = Holder(records | {"k77": Account(0)})

    def differs(other: Holder, index: int) -> bool:
        machine.entry_index = other.entry_index = index
        return machine.digest() != other.digest()

    assert not differs(reordered, 1)
    assert differs(wrong, 0)
    assert 0 < sum(differs(wrong, index) for index in range(1, 31)) < 30
    assert machine.dump() != reordered.dump()


@pytest.mark.slow
@pytest.mark.parametrize("index", [0, 5])
def test_the_digest_visits_a_shared_object_only_a_few_times(index: int) -> None:
    def with_stages(first: int) -> Holder:
        """Each account refers to all three of the previous stage, so there are 3^30 paths."""
        stage = [Account(first)] * 3
        for number in range(30):
            stage = [Account(number, items=[*stage]) for _ in range(3)]
        machine = Holder(stage)
        machine.entry_index = index
        return machine

    machine = with_stages(1)
    restored = Holder.decode(machine.encode())
    restored.entry_index = index
    assert machine.digest() == restored.digest() != with_stages(2).digest()


@pytest.mark.slow
def test_large_values_give_short_lines_and_a_short_digest() -> None:
    """One call converts a line, and other threads wait for that call."""
    machine = Holder([str(number) * 100_000 for number in range(100)])
    assert max(map(len, machine.snapshot().splitlines())) < 2 << 20
    assert len(machine.digest()) < 10_000


@pytest.mark.slow
@pytest.mark.parametrize("method", [Holder.snapshot, Holder.digest, Holder.dump])
def test_no_memory_waits_for_the_garbage_collector(method: Callable[[Holder], object]) -> None:
    """A full collection is rare in a large state, so the memory of many calls would add up."""
    gc.disable()
    tracemalloc.start()
    try:
        machine = Holder([Account(number) for number in range(5_000)])
        state_bytes, _ = tracemalloc.get_traced_memory()
        method(machine)
        machine.restore(Holder().snapshot())
        remaining_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert remaining_bytes < state_bytes / 4  # the free lists of CPython keep about 120 KB


# -- classes and releases -------------------------------------------------------------------

IMPORTS = """
import enum, time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import *
from raftify import DataclassStateMachine
"""
MACHINE = "@dataclass\nclass Bank(DataclassStateMachine):\n def apply(self, entry): pass"


@pytest.fixture
def release() -> Iterator[Release]:
    """Return a function that makes a module of a text, in which MACHINE begins the class `Bank`."""
    names = (f"release{number}" for number in count())
    with pytest.MonkeyPatch.context() as patch:

        def load(text: str) -> ModuleType:
            module = ModuleType(next(names))
            patch.setitem(sys.modules, module.__name__, module)
            exec(IMPORTS + text.replace("MACHINE", MACHINE), vars(module))
            return module

        yield load


@pytest.mark.parametrize(
    "text",
    [
        "MACHINE\n paths: list[Path] = field(default_factory=list)",
        "MACHINE\n seen = set()",
        "MACHINE\n ids = iter(range(9))",
        "@dataclass\nclass Stats:\n count: int = 0\nMACHINE\n stats = Stats()",
        "MACHINE\n sums: dict[str, int] = field(default_factory=lambda: defaultdict(int))",
        "MACHINE\n machine_version: int = 2",
        "MACHINE\n def __post_init__(self): self.cache = {}",
        "MACHINE\n a: 'Missing' = None",
        "@dataclass\nclass A:\n @cached_property\n def total(self): pass\nMACHINE\n a: A = None",
        "class Bank(DataclassStateMachine):\n count: int = 0\n def apply(self, entry): pass",
        "class F(enum.Flag):\n A = 1\nMACHINE\n f: F | None = None",
        "@dataclass\nclass L(list): pass\nMACHINE\n a: L | None = None",
        "@dataclass\nclass A: pass\nB = A\n@dataclass\nclass A: pass\nMACHINE\n a: B | A = None",
        "class D(TypedDict):\n p: Path\nMACHINE\n a: NewType('N', D) | None = None",
    ],
)
def test_the_first_snapshot_refuses_the_class(release: Release, text: str) -> None:
    with pytest.raises(ConfigError):
        release(text).Bank().snapshot()


@pytest.mark.parametrize(
    "text",
    [
        "MACHINE\n local_attributes = ['x']\n LIMITS = {}\n def __post_init__(self): self.x = id",
        "MACHINE\n local_attributes = ['path']\n path: Path = Path()",
        "@dataclass\nclass N:\n nodes: list['N']\nMACHINE\n root: N | Sequence[int] = ()",
        (
            "import abc\nclass S(abc.ABC):\n f = abc.abstractmethod(lambda _: 0)\n"
            "@dataclass(frozen=True)\nclass Dot(S):\n f = 1\nMACHINE\n shape: S = Dot()"
        ),
        "class C(enum.Enum):\n RED = 1\nMACHINE\n color: Literal['a', C.RED] = C.RED",
    ],
)
def test_the_class_is_accepted(release: Release, text: str) -> None:
    kind = release(text).Bank
    assert kind.decode(kind().snapshot()) == kind()


FIRST = """
class State(enum.Enum):
 OPEN = 1
@dataclass
class A:
 cents: int
 state: State = State.OPEN
#A
MACHINE
 table: dict[int, A] = field(default_factory=lambda: {})
#Bank
"""
NEW = """
class K(enum.Enum):
 X = 1
 Y = 2
@dataclass
class Options:
 k: K = K.X
 tags: set[str] = field(default_factory=set)
"""


def moved(source: Any, kind: Any) -> Any:
    """Return the state of `source` in the class `kind`. It must keep its digest."""
    target = kind.decode(source.snapshot())
    target.entry_index = source.entry_index = 7
    assert (target.digest(), target.dump()) == (source.digest(), source.dump())
    return target


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "addition", "use"),
    [
        ("#A", " note: str = ''", "a.note = 'x'"),
        ("#A", " k: K = K.X", "a.k = K.Y"),
        ("#A", " options: Options = field(default_factory=Options)", "a.options.tags.add('x')"),
        ("#A", " days: list[int] = field(default_factory=lambda: [0] * 30)", "a.days.pop()"),
        ("#A", " days: list[int] = field(default_factory=lambda: [0] * 600)", "a.days.pop()"),
        ("#A", " n: tuple = (((0,) * 40, *[()] * 40),) * 2", "a.n = ()"),
        ("#A", " d: dict = field(default_factory=lambda: {2: 0, 1: 0})", "a.d.clear()"),
        ("#A", "@dataclass\nclass B(A): pass", "bank.table[1] = B(1)"),
        ("#Bank", " log: list[A] = field(default_factory=list)", "bank.log.append(a)"),
        (" OPEN = 1", " NEW = 1\n OPEN = 2", "a.state = State.NEW"),
    ],
)
def test_an_addition_can_be_rolled_back_until_it_is_used(
    release: Release, place: str, addition: str, use: str
) -> None:
    first, second = release(FIRST), release(NEW + FIRST.replace(place, addition))
    old = first.Bank({n: first.A(n) for n in range(2100)})
    bank = moved(old, second.Bank)
    moved(bank, first.Bank)
    exec(use, vars(second) | {"bank": bank, "a": bank.table[1]})
    before = old.dump()
    with pytest.raises(UnsupportedSnapshot):
        old.restore(bank.snapshot())
    assert old.dump() == before


@pytest.mark.parametrize(
    "text",
    [
        FIRST.replace(" state: State", " new: int\n state: State"),
        FIRST.replace("#A", " created: float = field(default_factory=time.time)"),
        FIRST.replace("cents: int", "amount: int = 0"),
        FIRST.replace("class A", "class C").replace("int, A", "int, C"),
    ],
    ids=["no default", "no constant default", "renamed field", "renamed class"],
)
def test_a_release_that_would_lose_or_invent_data_is_refused(release: Release, text: str) -> None:
    first = release(FIRST)
    with pytest.raises(UnsupportedSnapshot):
        release(text).Bank.decode(first.Bank({1: first.A(1)}).snapshot())


def test_an_unused_field_can_be_removed_and_the_order_can_change(release: Release) -> None:
    first = release(FIRST)
    old = first.Bank({1: first.A(1)})
    without = FIRST.replace(" state: State = State.OPEN\n", "")
    moved(old, release(without).Bank)
    moved(
        old,
        release(without.replace("cents: int", "state: State = State.OPEN\n cents: int = 0")).Bank,
    )
