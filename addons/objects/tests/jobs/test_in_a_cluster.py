"""The complete path of timers, periodic commands, effects and keys in a simulated cluster."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta

import pytest

from addons.objects.tests.support.states import Members, replicated, set_wall_clock
from raftify_objects import EffectFailure, KeyReused, State, Table, command, context, effect

charges: list[tuple[str, int]] = []


@effect(attempts=3)
async def charge_card(amount: int) -> str:
    charges.append((context().key, amount))
    if amount < 0 or len(charges) < 2:
        raise ConnectionError("no route")
    return f"receipt of {amount}"


class Kiosk(State):
    events: Table[int, str]

    @command
    def note(self, text: str) -> int:
        self.events[len(self.events)] = text
        return len(self.events)

    @command
    def note_later(self, seconds: float, text: str, name: str = "") -> None:
        job = context().schedule(timedelta(seconds=seconds), Kiosk.note, text)
        if name:
            job.named(name)

    @command
    def set_alarms(self, delays: list[float]) -> None:
        for seconds in delays:
            time = context().now + timedelta(seconds=seconds)
            context().schedule(time, Kiosk.ring, time)

    @command
    def ring_after(self, seconds: float) -> None:
        delay = timedelta(seconds=seconds)
        context().schedule(delay, Kiosk.ring, context().now + delay)

    @command
    def ring(self, time: datetime) -> None:
        self.note("early" if context().now < time else "due")

    @command
    def cancel(self, name: str) -> bool:
        return context().cancel(name)

    @command
    def pay(self, amount: int) -> None:
        context().schedule(None, charge_card, amount).then(Kiosk.paid, "ann")

    @command
    def paid(self, outcome: str | EffectFailure, user: str) -> None:
        self.note(f"{user}: {outcome if isinstance(outcome, str) else outcome.error}")


class TickingKiosk(Kiosk):
    @command(every=timedelta(seconds=1))
    def tick(self) -> None:
        self.note("tick")


async def events(members: Members) -> list[str]:
    return await members.agreed(lambda kiosk: [*kiosk.events.values()])


@replicated(Kiosk)
async def test_timers_run_once_in_their_order_after_a_failover(members: Members) -> None:
    leader, follower, _ = await members.roles()
    for arguments in (3, "last"), (2, "old", "a"), (2, "new", "a"), (1, "cancelled", "b"):
        await members.call(follower, Kiosk.note_later, *arguments)
    assert await members.call(follower, Kiosk.cancel, "b")
    head = leader.machine.head
    await asyncio.sleep(1.5)
    assert leader.machine.head == head
    await members.restart(leader)
    await asyncio.sleep(2)
    assert await events(members) == ["new", "last"]


@replicated(Kiosk)
async def test_a_timer_never_runs_before_its_time(members: Members) -> None:
    """Each timer wakes the leader shortly before the next one is due."""
    leader = await members.cluster.leader()
    await members.call(leader, Kiosk.set_alarms, [1, 1.005, 1.05, 1.5, 2.4])
    await asyncio.sleep(3)
    assert await events(members) == ["due"] * 5
    # The log now gets a time in the future. After the correction, only the leader's clock counts.
    set_wall_clock(leader, 30)
    await members.call(leader, Kiosk.note, "wrong clock")
    set_wall_clock(leader, 0)
    # `now` is 30 s ahead, so these times are in one and two seconds.
    await members.call(leader, Kiosk.set_alarms, [-29, -28])
    await asyncio.sleep(1.5)
    assert (await events(members)).count("due") == 6
    await asyncio.sleep(1)
    assert (await events(members)).count("due") == 7


@replicated(Kiosk)
async def test_a_delay_ends_after_its_time_also_if_the_new_leader_is_behind(
    members: Members,
) -> None:
    leader, follower, _ = await members.roles()
    set_wall_clock(follower, -5)
    await members.call(leader, Kiosk.ring_after, 2)
    await leader.raft.admin.transfer_leader(follower.id)
    # For five seconds, `now` is after the new leader's clock.
    await members.call(follower, Kiosk.ring_after, 1)
    await asyncio.sleep(5)
    assert await events(members) == []
    await asyncio.sleep(3)
    assert await events(members) == ["due"] * 2


@pytest.mark.slow
@replicated(TickingKiosk)
async def test_a_periodic_command_runs_after_each_interval(members: Members) -> None:
    await asyncio.sleep(2.5)
    assert await events(members) == ["tick"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("amount", "attempts", "event"),
    [(5, 2, "ann: receipt of 5"), (-1, 3, "ann: ConnectionError: no route")],
)
@replicated(Kiosk)
async def test_an_effect_is_repeated_with_its_key_and_passes_on_its_outcome(
    members: Members, amount: int, attempts: int, event: str
) -> None:
    charges.clear()
    await members.call((await members.roles())[1], Kiosk.pay, amount)
    await asyncio.sleep(3.5)
    assert charges == [charges[0]] * attempts
    assert await events(members) == [event]


@replicated(Kiosk)
async def test_a_call_with_a_key_takes_effect_once_from_any_process(members: Members) -> None:
    first, second, _ = members.callers.values()
    for member in first, second:
        assert await member.run(lambda m: m.with_options(key="k").call(Kiosk.note, "a")) == 1
    with pytest.raises(KeyReused):
        await first.run(lambda m: m.with_options(key="k").call(Kiosk.note, "b"))
    assert await events(members) == ["a"]
