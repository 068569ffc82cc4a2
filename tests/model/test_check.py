"""`raftify.testing.check` accepts correct classes, and each of its checks can fail."""

from __future__ import annotations

import itertools
import math
import random
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pytest
from hypothesis import strategies as st
from msgspec import Meta

from examples.support.children import TOP
from raftify import Raft, State, command, context, query
from raftify.concurrency.subprocesses import subprocess_environment
from raftify.errors import ConfigError, NoLeader
from raftify.model.replica.replica import Replica
from raftify.model.schema.hints import hint_violations
from raftify.raft.client.session import Session
from raftify.raft.sessions import SessionTable
from raftify.testing import check
from raftify.testing.history.session_checks import CheckFailed
from raftify.testing.objects import runner
from tests.support.ports import free_ports

pytestmark = pytest.mark.real


class Color(Enum):
    RED = 1
    BLUE = 2


@dataclass(frozen=True)
class Job:
    name: str
    color: Color
    parts: tuple[Job, ...]
    size: Annotated[int, Meta(gt=1000)]

    def __post_init__(self) -> None:
        if not self.name:
            raise ValueError("no name")


class Correct(State):
    id: UUID = field(default_factory=uuid4)
    tags: set[str | int] = field(default_factory=set)
    jobs: dict[str, Job] = field(default_factory=dict)
    level: float = math.nan
    big: int = 1
    last: Any = None

    @command
    def toggle(self, tags: set[str], /, *, number: int) -> set[str | int]:
        self.tags ^= {*tags, 8 * number}
        return self.tags

    @command
    def add(self, job: Job, other: dict[UUID, tuple[Decimal, timedelta, bytes]] | None) -> None:
        self.jobs[job.name], self.last = job, other

    @command(raises=(KeyError,))
    def take(self, name: str) -> Job:
        if name not in self.jobs:
            raise KeyError(name, self.tags)
        return self.jobs.pop(name)

    @command
    def grow(self, level: float, unit: Literal["m", "s"]) -> int:
        self.level, self.big = level, self.big << 20
        return self.big

    @command
    def stamp(self) -> tuple[datetime, int, float]:
        self.last = stamp = (context().now, context().index, context().random.random())
        return stamp

    @query
    def look(self) -> tuple[set[str | int], float, datetime, int]:
        return self.tags, self.level, context().now, context().index


class Total(State):
    value: int = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @query
    def get(self) -> int:
        return self.value


NUMBERS = itertools.count()


class Faulty(State):
    """Each mistake needs an earlier `prepare`."""

    value: Any = None
    counts: dict[str, int] = field(default_factory=dict)

    @command
    def prepare(self) -> None:
        self.counts["prepared"] = self.counts.get("prepared", 0) + 1

    @command(raises=(ValueError,))
    def act(self, mistake: str) -> list[str]:
        if not self.counts:
            return []
        sources: dict[str, Any] = {
            "time": lambda: time.time() // 3600,
            "attribute": lambda: setattr(self, "valeu", 1),
            "uuid": uuid4,
            "random": random.random,
            "global": NUMBERS.__next__,
            "undeclared": {}.popitem,
            "machine": Path("missing file").read_text,
            "unsupported": object,
        }
        self.value = sources.get(mistake, int)()
        if mistake == "partial":
            raise ValueError
        results: dict[str, Any] = {"order": list(set("abcdefghijklmnop")), "hint": [1]}
        return list(results.get(mistake, []))

    @query
    def count(self, mistake: str) -> int:
        return self.counts.setdefault(mistake, 0) if self.counts and mistake == "query" else 0


def failure(kind: type[State], **arguments: Any) -> str:
    with pytest.raises(CheckFailed) as caught:
        check(kind, **arguments)
    return str(caught.value)


def long(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize("seeds", [1, long(range(1, 5))])
def test_a_correct_class_passes(seeds: Any) -> None:
    reports = check(Correct, seeds=seeds)
    assert sum(report.operations["ok"] for report in reports) > 30 * len(reports)
    assert sum(report.faults.total() for report in reports) > 5 * len(reports)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("order", "not deterministic: a second process got another value for the result"),
        long("partial", "Faulty.act changed the field `value` and then raised ValueError"),
        *(long(m, "another value for the field `value`") for m in ("uuid", "random")),
        long("time", "it reads time.time()"),
        long("attribute", "sets `valeu`, which is not a field"),
        long("global", "is not deterministic"),
        long("undeclared", "Faulty.act raised KeyError, which is not in its `raises`"),
        long("machine", "Faulty.act raised FileNotFoundError"),
        long("unsupported", "a snapshot fails after Faulty.act"),
        long("hint", "its result does not match its type hint"),
        long("query", "the query Faulty.count changed the field `counts`"),
    ],
)
def test_a_mistake_is_reported_with_the_shortest_sequence(mistake: str, message: str) -> None:
    text = failure(Faulty, seeds=[7], strategies={"mistake": st.just(mistake)})
    assert message in text
    assert re.findall(r"\| (\w+)", text) == ["prepare", "count" if mistake == "query" else "act"]
    assert text.endswith("Repeat seed 7 with check(Faulty, seeds=[7], ...)")


@pytest.mark.long
def test_an_invariant_fails_again_with_its_seed_and_holds_with_a_strategy() -> None:
    def invariant(total: Total) -> bool:
        return total.value >= 0

    text = failure(Total, invariant=invariant)
    assert "the invariant is false after Total.add" in text
    assert re.findall(r"\| (.*)", text) == ["add(amount=-1) -> -1"]
    seeds = [int(re.findall(r"Repeat seed (\d+)", text)[0])]
    assert failure(Total, seeds=seeds, invariant=invariant) == text
    check(Total, seeds=seeds, invariant=invariant, strategies={"add.amount": st.integers(0)})


@dataclass
class Paint:
    color: Color | None = None
    litres: float = 0

    @cached_property
    def label(self) -> str:
        return "paint"


@dataclass
class Brush:
    width: int = 1

    def __post_init__(self) -> None:
        self.area = self.width**2


class Shop(State):
    paints: dict[str, Paint] = field(default_factory=lambda: {"a": Paint()})
    brush: Brush = field(default_factory=Brush)
    pairs: set[tuple[int, Color]] = field(default_factory=set)
    stock: dict[Color, tuple[Color, ...]] = field(default_factory=dict)

    @command
    def paint(self, attribute: str) -> None:
        setattr(self.paints["a"], attribute, "red")


@pytest.mark.long
@pytest.mark.parametrize(
    ("attribute", "message"),
    [
        ("color", "`color` has a str where its type hint has Color after Shop.paint"),
        ("colour", "`Paint.colour` is set, but is not a field after Shop.paint"),
    ],
)
def test_a_mistake_in_a_nested_dataclass_is_reported(attribute: str, message: str) -> None:
    assert message in failure(Shop, seeds=1, strategies={"attribute": st.just(attribute)})


def test_enums_are_checked_in_containers_without_false_alarms() -> None:
    red = Color.RED
    shop = Shop(pairs={(1, red)}, stock={red: (red, red)})
    assert shop.paints["a"].label
    assert not hint_violations(shop)
    wrong: Any
    for wrong in ({"pairs": {(1, 1)}}, {"stock": {1: ()}}, {"stock": {red: (red, 1)}}):
        assert len(hint_violations(Shop(**wrong))) == 1


class Wide(State):
    text: str = "x" * 300
    counts: dict[str, int] = field(default_factory=lambda: {"a": 0})

    @command
    def add(self) -> None:
        self.counts["a"] += 1


@pytest.mark.long
def test_the_changes_of_a_long_state_are_shown() -> None:
    text = failure(Wide, seeds=1, invariant=lambda wide: wide.counts["a"] < 2)
    assert re.findall("changed (.*)", text) == ["counts['a']: 0 -> 1", "counts['a']: 1 -> 2"]


class Coded(Total):
    @command(raises=(KeyError,))
    def redeem(self, code: str) -> None:
        if len(code) != 6:
            raise KeyError(code)
        self.value = 0


@pytest.mark.long
@pytest.mark.filterwarnings("error::UserWarning")
def test_a_command_that_never_succeeds_is_reported() -> None:
    with pytest.warns(UserWarning, match=r"no generated call of Coded\.redeem succ.*`strategies`"):
        check(Coded, seeds=1)
    check(Coded, seeds=1, strategies={"code": st.sampled_from(["a", "abcdef"])})


@pytest.mark.long
def test_a_seed_does_not_depend_on_earlier_seeds() -> None:
    assert check(Total, seeds=2)[1].digest == check(Total, seeds=[1])[0].digest


@pytest.mark.long
def test_a_snapshot_that_loses_data_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify.model.schema.pickling.load", lambda *_: Total())
    assert "does not restore the field `value`" in failure(Total, seeds=1)


def no_deduplication(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionTable, "finish", lambda *_: None)


def stale_reads(patch: pytest.MonkeyPatch) -> None:
    original = Raft.query
    patch.setattr(Raft, "query", lambda raft, data, **_: original(raft, data, stale=True))


def wrong_rejection(patch: pytest.MonkeyPatch) -> None:
    async def reject(*_: object) -> bytes:
        raise NoLeader("no effect")

    patch.setattr(Session, "_repeat", reject)


def wrong_restore(patch: pytest.MonkeyPatch) -> None:
    original = Replica.read_snapshot

    def read(replica: Replica[Total], file: Any) -> None:
        original(replica, file)
        replica.state.value += replica.entry_index  # 0 outside of a cluster

    patch.setattr(Replica, "read_snapshot", read)


@pytest.mark.long
@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (no_deduplication, r"was applied [2-9] times"),
        (stale_reads, "not linearizable"),
        (wrong_rejection, "was applied 1 times; its outcome was `failed`"),
        (wrong_restore, "the replicas differ in the field `value`"),
    ],
)
def test_a_broken_framework_is_reported(
    damage: Any, message: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(runner, "_CLUSTER_ATTEMPTS", 6)
    damage(monkeypatch)
    text = failure(Total, seeds=30)
    assert re.search(message, text)
    (diagram,) = tmp_path.glob("*/*.html")
    assert diagram.as_uri() in text
    assert "add(amount=" in diagram.read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"seeds": 0}, "seeds must be"),
        ({"seeds": 1.5}, "seeds must be"),
        ({"invariant": True}, "invariant must be"),
        long({"strategies": {"amont": st.none()}}, "one of add.amount, amount"),
        long({"strategies": {"amount": st.none()}}, "cannot generate .* argument `amount`"),
    ],
)
def test_invalid_arguments(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        check(Total, **arguments)


@pytest.mark.long
def test_the_guide_passes_as_a_test_module(tmp_path: Path) -> None:
    page = (TOP / "docs/objects/testing.md").read_text()
    code = "\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL))
    code = code.replace("seeds=100", "seeds=1").replace("7171", str(free_ports(1)[0]))
    (tmp_path / "test_bank.py").write_text(code)
    pytest_command = [sys.executable, "-m", "pytest", "--import-mode=importlib"]
    subprocess.run(pytest_command, cwd=tmp_path, env=subprocess_environment(), check=True)
