"""`Clock` runs timers and records effects, in the same way for an instance and for the fixture."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftify.errors import ConfigError
from raftify_objects import Cron, EffectFailure, State, Table, blocking, command, context, effect
from raftify_objects.errors import CommandFailed, KeyReused
from raftify_objects.jobs.interventions import Operate
from raftify_objects.testing import Clock, MemoryCluster

calls: list[str] = []


@effect
async def send_parcel(weight: int, *, express: bool = False) -> str:
    await asyncio.sleep(0)
    calls.append(context().key)
    return f"{weight} kg"


@effect
def print_ticket() -> str:
    return context().key


class Depot(State):
    events: Table[int, str]

    @command
    def note(self, text: str) -> int:
        self.events[len(self.events)] = f"{context().now:%d %H:%M:%S} {text}"
        return len(self.events)

    @command
    def later(self, seconds: float, divisor: int = 1) -> None:
        context().schedule(timedelta(seconds=seconds), Depot.divide, divisor)

    @command
    def divide(self, divisor: int) -> None:
        self.note("one")
        _ = 1 // divisor

    @command(every=Cron("30 2 * * *", "UTC"))
    def nightly(self) -> None:
        self.note("nightly")

    @command
    def ship(self, weight: int) -> None:
        context().schedule(None, send_parcel, weight).then(Depot.shipped).named(f"p{weight}")
        context().schedule(timedelta(seconds=5), print_ticket)

    @command
    def shipped(self, outcome: str | EffectFailure) -> None:
        self.note(outcome if isinstance(outcome, str) else outcome.error)

    @command
    def repeat(self, *, is_invalid: bool = False) -> None:
        if is_invalid:
            self.events[0] = 5  # type: ignore[assignment]  # the mistake
        context().schedule(None, Depot.repeat)

    @command
    def cancel(self, name: str) -> bool:
        return context().cancel(name)

    @command
    def abort(self, name: str) -> bool:
        return context().cancel(name, force=True)

    @command
    def spoil(self) -> None:
        context().schedule(None, Depot.repeat, is_invalid=True)


@dataclass
class Subject:
    clock: Clock
    call: Callable[..., Any]
    read: Callable[..., Any]

    def events(self) -> list[str]:
        found: list[str] = self.read(lambda depot: [*depot.events.values()])
        return found


@pytest.fixture(params=["instance", "fixture"])
def subject(request: pytest.FixtureRequest) -> Iterator[Subject]:
    if request.param == "instance":
        depot = Depot()

        def run(function: Callable[..., object], *args: object) -> object:
            return function(depot, *args)

        yield Subject(Clock(depot), run, run)
        return
    with MemoryCluster() as cluster:
        cluster.client(Depot)
        node = blocking.Node(Depot, address="a:1", cluster="a:1", data_dir="unused")
        yield Subject(cluster.clock, node.call, node.read)


def test_paused_jobs_wait_as_in_a_cluster(subject: Subject) -> None:
    clock = subject.clock
    subject.call(Depot.later, 1)
    subject.call(Depot.ship, 3)
    (driver,) = clock._drivers
    for function in "divide", "send_parcel":
        driver.submit(Operate("pause", function=function))
    clock.advance(10)
    assert ([each.function for each in clock.effects], subject.events()) == ([print_ticket], [])
    for function in "divide", "send_parcel":
        driver.submit(Operate("resume", function=function))
    clock.advance(0)
    assert (len(clock.effects), subject.events()) == (2, ["01 00:00:10 one"])


def test_each_job_runs_at_its_time_and_a_jump_is_an_outage(subject: Subject) -> None:
    clock = subject.clock
    clock.now = datetime(2020, 5, 10, tzinfo=UTC)
    clock.advance(timedelta(days=3))
    assert subject.events() == [f"{day} 02:30:00 nightly" for day in (10, 11, 12)]
    subject.call(Depot.later, 0.3)
    subject.call(Depot.later, 3600)
    for _ in range(2):
        clock.advance(0.1)
    assert len(subject.events()) == 3
    clock.advance(0.1)
    assert subject.events()[3:] == ["13 00:00:00 one"]
    clock.now += timedelta(days=3)
    assert subject.events()[4:] == ["16 00:00:00 one", "16 00:00:00 nightly"]
    assert clock.elapsed == 3 * 86_400 + 0.3


def test_an_outage_can_follow_the_first_command(subject: Subject) -> None:
    subject.call(Depot.note, "first")
    subject.clock.now += timedelta(days=3)
    assert subject.events()[1:] == ["04 00:00:00 nightly"]


def test_the_exception_of_a_timer_reaches_the_test_with_its_stack(subject: Subject) -> None:
    subject.call(Depot.later, 1, 0)
    subject.call(Depot.later, 2)
    with pytest.raises(ZeroDivisionError, match=r"attempt 1 of the job Depot\.divide") as caught:
        subject.clock.advance(600)
    frame, _ = [*traceback.walk_tb(caught.tb)][-1]
    assert frame.f_locals["divisor"] == 0
    assert (subject.clock.elapsed, subject.events()) == (600, ["01 00:00:02 one"])
    subject.clock.advance(3600)  # it is a dead letter
    subject.call(Depot.spoil)
    with pytest.raises(CommandFailed, match=r"Depot\.events"):
        subject.clock.advance(0)


def test_effects_wait_for_the_outcome_that_the_test_chooses(subject: Subject) -> None:
    clock = subject.clock
    calls.clear()
    for weight in 3, 1, 2:
        subject.call(Depot.ship, weight)
    first, second, replaced = clock.effects
    assert (first.function, first.arguments) == (send_parcel, {"weight": 3, "express": False})
    subject.call(Depot.ship, 2)
    with pytest.raises(ConfigError, match="replaced before it began"):
        replaced.succeed("impossible")
    with pytest.raises(ConfigError, match=r"`outcome` of Depot\.shipped"):
        second.succeed(5)
    second.fail(TimeoutError("no answer"))
    clock.advance(3600)
    assert not calls
    first.succeed(asyncio.run(first.call()))
    assert calls == [first.key]
    with pytest.raises(ConfigError, match=r"send_parcel\(weight=3, .* has an outcome already"):
        first.succeed("again")
    assert subject.events() == ["01 00:00:00 TimeoutError: no answer", "01 01:00:00 3 kg"]
    label, other, *_ = clock.effects
    assert label.call() == label.key
    label.succeed()
    with pytest.raises(OSError, match="has become a dead letter"):
        other.fail(OSError())
    assert [each.function for each in clock.effects] == [print_ticket, send_parcel, print_ticket]
    # The failed one is a dead letter.
    assert not subject.call(Depot.cancel, other.key)
    assert [subject.call(Depot.abort, each.key) for each in (label, other)] == [False, True]


def test_an_effect_that_the_test_has_begun_cannot_be_cancelled(subject: Subject) -> None:
    for weight in 1, 2, 3, 4:
        subject.call(Depot.ship, weight)
    begun, called, aborted, _ = subject.clock.effects
    begun.begin()
    aborted.begin()
    result = asyncio.run(called.call())
    assert [subject.call(Depot.cancel, f"p{n}") for n in (1, 2, 4)] == [False, False, True]
    assert subject.call(Depot.abort, "p3")
    subject.call(Depot.ship, 1)
    begun.succeed("1 kg")
    called.succeed(result)
    aborted.succeed("3 kg")
    assert subject.events() == ["01 00:00:00 1 kg", "01 00:00:00 2 kg"]


def test_a_periodic_command_can_continue_itself_and_leave_failures_to_an_operator() -> None:
    class Labels(State):
        left: int = 2

        @command(every=timedelta(days=1))
        def print_next(self) -> None:
            if self.left:
                self.left -= 1
                context().schedule(None, print_ticket).then(Labels.printed)
                context().schedule(None, Labels.print_next)

        @command
        def printed(self, label: str) -> None:
            calls.append(label)

    calls.clear()
    clock = Clock(Labels())
    clock.advance(timedelta(days=1))
    first, second = clock.effects
    with pytest.raises(OSError, match="has become a dead letter"):
        first.fail(OSError())
    second.succeed("second")
    clock.advance(timedelta(days=1))
    assert (calls, clock.effects) == (["second"], [])


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_dead_letter_takes_the_outcome_of_a_retry(is_renamed: bool) -> None:
    class Labels(State):
        count: int = 0

        @command
        def order(self) -> None:
            context().schedule(None, print_ticket).then(Labels.printed).named("label")

        @command
        def printed(self, label: str) -> None:
            self.count += 1

    clock = Clock(labels := Labels())
    labels.order()
    (label,) = clock.effects
    for _ in range(2):
        with pytest.raises(OSError, match="has become a dead letter"):
            label.fail(OSError())
        if is_renamed:
            labels.order()
    label.succeed("done")
    assert (labels.count, len(clock.effects)) == (1, is_renamed)
    with pytest.raises(ConfigError, match="has an outcome already"):
        label.succeed("again")


def test_a_timer_cannot_stop_the_clock_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify_objects.testing.clock._MAX_CLAIMS", 5)
    clock = Clock(depot := Depot())
    depot.repeat()
    with pytest.raises(ConfigError, match=r"Depot\.repeat is still due"):
        clock.advance(1)
    with pytest.raises(ConfigError, match="create the Clock before the first command"):
        Clock(depot)


def test_a_timer_sees_direct_changes_and_an_idle_clock_keeps_the_objects() -> None:
    class Boxes(State):
        items: list[int] = []  # noqa: RUF012 - a default is copied

        @command(every=timedelta(seconds=10))
        def double(self) -> None:
            self.items *= 2

    clock = Clock(boxes := Boxes(), depot := Depot())
    depot.later(15)
    clock.advance(1)
    items = boxes.items
    clock.advance(1)
    items.append(1)
    clock.advance(18)
    assert (boxes.items, [*depot.events.values()]) == ([1] * 4, ["01 00:00:15 one"])


async def test_keys_expire_and_watches_show_no_record_of_a_job_or_key() -> None:
    with MemoryCluster() as cluster:
        client = cluster.client(Depot).with_options(key="k")
        changes = await client.watch()
        await client.with_options(key="other").call(Depot.ship, 1)
        assert await client.call(Depot.note, "a") == 1
        cluster.clock.advance(86_399)
        assert await client.call(Depot.note, "a") == 1
        with pytest.raises(KeyReused):
            await client.call(Depot.note, "b")
        cluster.clock.advance(1)
        assert await client.call(Depot.note, "b") == 3
        for name in "note", "nightly", "note":
            change = await anext(changes)
            assert change.command == name
        await changes.aclose()
