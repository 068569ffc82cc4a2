"""`raftify.testing.check` accepts correct classes, and shows each mistake as code."""

from __future__ import annotations

import math
import re
from collections import Counter, deque
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from textwrap import dedent
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID, uuid4

import pydantic
import pytest
from hypothesis import strategies as st
from msgspec import Meta
from pydantic import BaseModel, Field, SecretStr, field_validator
from typing_extensions import TypeAliasType

from raftify.errors import CommandFailed, ConfigError
from raftify.objects.state.context import context
from raftify.objects.state.jobs.effects import EffectFailure, effect
from raftify.objects.state.state import State, command, query
from raftify.objects.state.tables.table import Table
from raftify.testing import CheckFailed, check

T = TypeVar("T")
UserId = NewType("UserId", int)


class Color(Enum):
    RED = 1
    BLUE = 2


class Point(NamedTuple):
    x: float
    color: Color


class Options(TypedDict):
    sizes: deque[int]
    counts: Counter[str]


@dataclass(frozen=True)
class Job:
    name: str
    parts: tuple[Job, ...]
    size: Annotated[int, Meta(gt=1000)]

    def __post_init__(self) -> None:
        if not self.name:
            raise ValueError("no name")


class Order(BaseModel):
    user: UserId = Field(alias="user-id")
    code: str = Field(pattern="^[A-Z]{3}$")
    seats: list[Annotated[int, Field(ge=500, le=501)]] = Field(min_length=1)
    password: SecretStr
    email: str
    note: str | None = None

    @field_validator("email")
    @classmethod
    def has_domain(cls, value: str) -> str:
        assert "@" in value
        return value


class Correct(State):
    tags: set[str | int] = set()  # noqa: RUF012 - a default is copied
    jobs: Table[str, Job | Order]
    big: int = 1

    @command
    def toggle(self, tags: set[str], /, *, number: int = 3) -> set[str | int]:
        self.tags ^= {*tags, 8 * number}
        return self.tags

    @command
    def add(self, job: Job, other: dict[UUID, tuple[Decimal, timedelta, bytes]] | None) -> None:
        self.jobs[job.name] = job

    @command
    def order(self, order: Order, at: Point, options: Options, unit: Literal["m"], x: Any) -> None:
        self.jobs[order.code] = order

    @command(raises=(KeyError,))
    def take(self, name: str) -> Job | Order:
        return self.jobs.pop(name)

    @command
    def square(self, factor: int) -> int:
        self.big = self.big * (factor or 1) + 2
        return self.big

    @query
    def look(self) -> tuple[list[str], datetime]:
        return [*self.jobs], context().now


def failure(kind: type[State], **arguments: Any) -> str:
    with pytest.raises(CheckFailed) as caught:
        check(kind, **arguments)
    return str(caught.value)


def code_of(text: str) -> str:
    return dedent("\n".join(re.findall(r"(?m)^    .*", text)))


def calls_of(text: str) -> list[str]:
    return re.findall(r"(?:state|clock)\.(\w+)\(", code_of(text))


def repeat(text: str, kind: type[BaseException] = AssertionError, **names: object) -> None:
    with pytest.raises(kind):
        exec(code_of(text), {**globals(), **names})


def test_a_correct_class_passes_without_a_warning() -> None:
    check(Correct, seeds=3)


def test_the_code_of_all_kinds_of_arguments_runs() -> None:
    def invariant(state: Correct) -> bool:
        return len({*map(type, state.jobs.values())}) < 2 or not state.tags

    for seed in range(3):
        repeat(failure(Correct, seeds=[seed], invariant=invariant), invariant=invariant)


class Faulty(State):
    """Each mistake needs an earlier `prepare`."""

    is_prepared: bool = False
    value: int = 0
    points: Table[int, Point]

    @command
    def prepare(self) -> None:
        self.is_prepared = True

    @command(raises=(ValueError,))
    def act(self, code: str) -> list[str]:
        names = {"self": self, "result": [], "Point": Point}
        if self.is_prepared:
            exec(code, names)
        return names["result"]  # type: ignore[return-value]


@pytest.mark.parametrize(
    ("code", "kind", "message"),
    [
        ("{}.popitem()", KeyError, "Faulty.act raised KeyError, which is not in its `raises`"),
        ("self.valeu = 1", CommandFailed, "Faulty.valeu is not a field"),
        ("self.points[1] = Point(1, 'RED')", CommandFailed, "Faulty.points"),
        ("result = [1]", CommandFailed, "the result of Faulty.act"),
        ("self.value = 1 << (1 << 25)", CommandFailed, "had no effect"),
    ],
)
def test_a_mistake_is_reported_with_the_shortest_sequence(
    code: str, kind: type[Exception], message: str
) -> None:
    text = failure(Faulty, seeds=[7], strategies={"code": st.just(code)})
    assert message in text
    assert calls_of(text) == ["prepare", "act"]
    assert text.endswith("Repeat seed 7 with check(Faulty, seeds=[7], ...)")
    repeat(text, kind)


class Seats(State):
    """`cancel` keeps the key, but only a result of `hold` reaches this mistake."""

    free: int = 5
    held: Table[str, bool]

    @command
    def hold(self) -> str | None:
        if not self.free:
            return None
        self.free -= 1
        self.held[key := self.new_key()] = True
        return key

    @command
    def cancel(self, key: str) -> None:
        if key in self.held:
            self.free += 1

    def new_key(self) -> str:
        return f"r{context().revision}"


class RandomSeats(Seats):
    def new_key(self) -> str:
        return str(uuid4())


def five_seats(seats: Seats | Tickets) -> bool:
    return seats.free + len(seats.held) == 5


@pytest.mark.parametrize("kind", [Seats, RandomSeats])
@pytest.mark.parametrize("seed", range(5))
def test_results_become_arguments(kind: type[Seats], seed: int) -> None:
    text = failure(kind, seeds=[seed], invariant=five_seats)
    assert code_of(text).splitlines()[-3:] == [
        "result1 = state.hold()",
        "state.cancel(key=result1)",
        "assert five_seats(state)",
    ]
    repeat(text)


class Ticket(BaseModel):
    ids: dict[UUID, int]


class Refund(BaseModel):
    id: UUID


class Tickets(State):
    free: int = 5
    held: Table[UUID, float]

    @command
    def hold(self) -> Ticket:
        self.free -= 1
        self.held[key := uuid4()] = context().elapsed
        return Ticket(ids={key: 1})

    @command(raises=(KeyError,))
    def refund(self, refund: Refund) -> None:
        self.free += (
            context().elapsed - self.held[refund.id] >= 86_400 and context().random.random() < 0.2
        )


def test_parts_of_results_time_and_random_numbers_are_repeated() -> None:
    text = failure(Tickets, invariant=five_seats)
    assert "state.refund(refund=Refund(id=list(result1.ids)[0]))" in text
    assert "clock.advance(86400)" in text
    for _ in range(5):
        repeat(text)


class Total(State):
    value: float = 0

    @command
    def add(self, amount: float) -> None:
        self.value += amount


def test_an_invariant_fails_again_with_its_seed_and_holds_with_a_strategy() -> None:
    def invariant(total: Total) -> None:
        assert not math.isnan(total.value)

    text = failure(Total, invariant=invariant)
    assert "the invariant raised AssertionError after Total.add" in text
    assert "from math import inf, nan" in text
    repeat(text, invariant=invariant)
    seeds = [int(re.findall(r"Repeat seed (\d+)", text)[0])]
    assert failure(Total, seeds=seeds, invariant=invariant) == text
    check(Total, seeds=seeds, invariant=invariant, strategies={"add.amount": st.floats(0, 1)})
    assert "false in the initial state" in failure(Total, invariant=lambda total: total.value)


class Coded(State):
    log: list[str] = []  # noqa: RUF012 - a default is copied

    @command(raises=(KeyError,))
    def redeem(self, code: str) -> None:
        if len(code) != 6:
            raise KeyError(code)
        self.log.append(code * 1000)


def test_warnings() -> None:
    with pytest.warns(UserWarning, match=r"no generated call of Coded\.redeem succ.*`strategies`"):
        check(Coded, seeds=1)
    with pytest.warns(UserWarning, match=r"Coded\.log has \d+ KiB .* Table"):
        check(Coded, seeds=1, strategies={"code": st.sampled_from(["a", "abcdef"])})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"seeds": 0}, "seeds must be"),
        ({"seeds": 1.5}, "seeds must be"),
        ({"invariant": True}, "invariant must be"),
        ({"strategies": {"amont": st.none()}}, "one of add.amount, amount"),
        ({"strategies": {"amount": [1]}}, "must be a strategy"),
        ({"strategies": {"amount": st.none()}}, "cannot generate .* argument `amount`"),
    ],
)
def test_invalid_arguments(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        check(Total, **{"seeds": 1, **arguments})


def taking(hint: Any) -> type[State]:
    def put(self: State, value: Any) -> None:
        pass

    put.__annotations__["value"] = hint
    return type("Taking", (State,), {"put": command(put)})


@pytest.mark.parametrize(
    "hint",
    [
        pydantic.AwareDatetime,
        pydantic.NaiveDatetime,
        pydantic.PastDatetime,
        pydantic.FutureDatetime,
        pydantic.PastDate,
        pydantic.FutureDate,
        pydantic.NegativeFloat,
        pydantic.conint(gt=1000),
        pydantic.confloat(gt=0.6, lt=0.7),
        pydantic.condecimal(gt=0),
        pydantic.condate(gt=date(2040, 1, 1)),
        pydantic.constr(min_length=5, max_length=6),
        Annotated[SecretStr, Field(min_length=12)],
        pydantic.SecretBytes,
        pydantic.HttpUrl,
        pydantic.AnyUrl,
        pydantic.IPvAnyAddress,
        pydantic.IPvAnyInterface,
        pydantic.IPvAnyNetwork,
        pydantic.ByteSize,
        pydantic.JsonValue,
        pydantic.conint(gt=1000, multiple_of=7),
        pydantic.condecimal(gt=0, max_digits=4, decimal_places=2),
        pydantic.UUID4,
        Path,
    ],
)
def test_common_types_of_pydantic_are_generated(hint: Any) -> None:
    check(taking(hint), seeds=1)
    check(taking(pydantic.create_model("Model", value=(hint, ...))), seeds=1)


@dataclass
class Held(Generic[T]):
    value: T


class HeldColor(Held[Color]):
    pass


Rows = TypeAliasType("Rows", "list[Rows] | int")


@pytest.mark.parametrize("hint", [Held[Point], HeldColor, Rows])
def test_generic_and_recursive_types_are_generated(hint: Any) -> None:
    check(taking(hint), seeds=1)


def test_a_type_without_valid_values_ends_the_first_seed() -> None:
    attempts = []

    @dataclass
    class Refused:
        def __post_init__(self) -> None:
            attempts.append(self)
            raise ValueError("never")

    with pytest.raises(ConfigError, match=r"cannot generate .*never.*`strategies`"):
        check(taking(Refused))
    assert len(attempts) <= 2000


@effect
def weigh(name: str) -> Point:
    raise NotImplementedError


class Scales(State):
    """Only jobs reach the mistakes of its subclasses, because no caller can guess the key."""

    waiting: Table[str, bool]

    @command
    def add(self) -> None:
        self.waiting[key := f"r{context().revision}"] = True
        context().schedule(None, weigh, key).then(Scales.weighed, key)
        context().schedule(timedelta(hours=2), Scales.expire, key).named(key)

    @command
    def weighed(self, outcome: Point | EffectFailure, key: str) -> None:
        if key in self.waiting:
            self.finish(outcome, key)

    def finish(self, outcome: Point | EffectFailure, key: str) -> None:
        del self.waiting[key]
        context().cancel(key)

    @command
    def expire(self, key: str) -> None:
        if key.startswith("r"):
            del self.waiting[key]


class ScalesWithoutCancel(Scales):
    def finish(self, outcome: Point | EffectFailure, key: str) -> None:
        if isinstance(outcome, Point):
            del self.waiting[key]


class ScalesWithoutFailure(Scales):
    def finish(self, outcome: Any, key: str) -> None:
        _ = outcome.color


class ScalesWithOtherHint(Scales):
    @command
    def weighed(self, outcome: int | EffectFailure, key: str) -> None: ...  # type: ignore[override]


class TickingScales(Scales):
    has_gap: bool = False
    last: datetime | None = None

    @command(every=timedelta(seconds=1))
    def tick(self) -> None:
        self.has_gap = bool(self.waiting and self.last and context().now.day > self.last.day)
        self.last = context().now


@pytest.mark.parametrize(
    ("kind", "error", "message", "lines"),
    [
        (
            ScalesWithoutCancel,
            KeyError,
            "the job ScalesWithoutCancel.expire raised KeyError",
            r"succeed\(Point\(.*  # weigh, \w+\.weighed(\nclock.advance.*)+  # \w+\.expire$",
        ),
        (ScalesWithoutFailure, AttributeError, ".weighed raised", r"add\(\)\n.*\[0\]\.fail\(.*$"),
        (ScalesWithOtherHint, ConfigError, "argument `outcome`", r"add\(\)\n.*\.succeed\(.*$"),
    ],
)
def test_the_mistake_of_a_job_is_reported_as_code(
    kind: type[State], error: type[Exception], message: str, lines: str
) -> None:
    text = failure(kind)
    assert message in text
    assert re.search(lines, code_of(text))
    repeat(text, error)


def test_a_long_pause_is_an_outage_for_a_frequent_periodic_command() -> None:
    def invariant(state: TickingScales) -> bool:
        return not state.has_gap

    text = failure(TickingScales, invariant=invariant)
    assert "the invariant is false after the job TickingScales.tick" in text
    assert "clock.now += " in text
    repeat(text, invariant=invariant)


def test_correct_jobs_pass() -> None:
    check(Scales, seeds=2)
