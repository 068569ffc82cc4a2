"""Upgrades in a simulated cluster: crashes, refusals, waiting callers, jobs and watches."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from unittest.mock import AsyncMock

import pytest

from addons.objects.tests.support.states import (
    Members,
    SimulatedClient,
    replicated,
    spend,
    stored_job,
)
from addons.objects.tests.upgrades.rollouts import (
    COUNT,
    V1,
    V3,
    NumberedItems,
    Store,
    has_no_rest,
    install,
    is_converted,
    leader_in,
    stored_shape,
)
from raftify.callers import Caller
from raftify.errors import PermissionDenied, ShapeMismatch, Upgrading
from raftify.monitoring.console import _message_of
from raftify.monitoring.poller import ClusterPoller
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Migration, State, StoredAs, Table, command, context, effect
from raftify_objects.api.json_calls import JsonCommands, read_json
from raftify_objects.cli.status.releases import DataStatus
from raftify_objects.errors import ChangesLost, UpgradeRefused
from raftify_objects.host.service_calls import Leadership
from raftify_objects.leader.calls.json_calls import JsonAnswer
from raftify_objects.prefixes import RELAY_PREFIX
from raftify_objects.problems import ObjectsProblem
from raftify_objects.upgrades.passes import StepLimits

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify_objects.upgrades.steps.LIMITS", StepLimits(records=3))


class Squashed(V3, migrations=[NumberedItems]):
    pass


class Endless(Migration, version=2):
    def finish(self) -> None:
        spend(3600)


class Hanging(V1, version=2, migrations=[Endless]):
    pass


async def fill(members: Members, last: str = "999") -> None:
    await members.call(await members.cluster.leader(), V1.fill, last)


async def note(members: Members, key: int = 1, **options: Any) -> int:
    caller = members.callers[await members.cluster.leader()]
    return await caller.run(lambda node: node.with_options(**options).call(Store.note, key))


async def until_after(members: Members, node: SimulatedNode[Any], revision: int) -> None:
    await members.cluster.until(lambda: node.machine.head.revision > revision)


async def until_attempts(members: Members, node: SimulatedNode[Any], attempts: int) -> None:
    await members.cluster.until(lambda: node.machine.head.attempts == attempts)


def prices(state: Any) -> dict[object, object]:
    return dict(state.prices.items())


@replicated(V1)
async def test_a_skipped_release_with_crashes_before_and_after_the_switch(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftify")
    await fill(members)
    client = SimulatedClient(Store, members.cluster)
    async with client.client:
        await client.call(Store.note, 0)
        await install(members, V3, 0.03)
        await leader_in(members, "is_staging")
        call = asyncio.create_task(client.with_options(timeout=60).call(Store.note, 1))
        for phase in ("is_staging", "moves"):
            node = await leader_in(members, phase)
            node.crash()
            await members.restart(node)
        await call
    assert await members.agreed(is_converted)
    assert await members.agreed(lambda state: [*state.notes]) == [0, 1]
    assert await has_no_rest(members)
    assert not any(node.machine.is_upgrading for node in members.callers)
    for line in ("beginning the upgrade", "continuing the upgrade", "has switched", "has ended"):
        assert line in caplog.text


@replicated(V1, invariants=False)
async def test_an_upgrade_ends_although_the_leader_changes_again_and_again(
    members: Members,
) -> None:
    await fill(members)
    await install(members, V3, 0.01)
    leader = await leader_in(members, "is_staging")
    changes = 0
    while (shape := stored_shape(leader)).version == 1 or shape.moves:
        revision = leader.machine.head.revision
        await until_after(members, leader, revision)
        await leader.call(lambda raft: raft.admin.transfer_leader())
        leader = await members.cluster.leader()
        changes += 1
        assert changes < 50
    assert changes > 5
    assert await members.agreed(is_converted)


@pytest.mark.parametrize(
    ("last", "kind", "text"),
    [
        ("x", V3, r"NumberedItems.convert has failed at the key 'x': it raised ValueError"),
        ("007", V3, "it overwrites NumberedItems.prices"),
        ("999", Squashed, "has no migration to version 2"),
        ("999", Hanging, "the migration Endless.finish has exceeded its time limit of 5 s"),
    ],
)
@replicated(V1, invariants=False)
async def test_the_old_release_continues_after_a_refusal(
    members: Members, last: str, kind: type[State], text: str
) -> None:
    await fill(members, last)
    before = await members.agreed(prices)
    await install(members, kind)
    with pytest.raises(UpgradeRefused, match=text):
        await note(members)
    leader, follower, _ = await members.roles()
    if kind is V3:
        with pytest.raises(UpgradeRefused, match=text):
            await members.read(leader, prices)
        with pytest.raises(Upgrading, match="raftify-cli status"):
            await members.read(follower, prices)
    term = leader.raft.metrics().term
    await asyncio.sleep(4 if kind is Hanging else 0)  # the watchdog would report a fault by then
    assert [problem.kind for problem in leader.machine.problems] == [ObjectsProblem.SHAPE]
    assert leader.raft.metrics().term == term
    await members.restart(follower, V1)  # one member is enough
    await members.cluster.until(lambda: follower.leads)
    await note(members)
    assert await members.agreed(prices) == before
    assert await has_no_rest(members)


@replicated(V1, size=1, invariants=False)
async def test_the_console_does_not_show_the_key_in_a_refusal(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(members, "private")
    await install(members, V3)
    with pytest.raises(UpgradeRefused, match="private"):
        await note(members)
    await asyncio.sleep(1)
    (node,) = await members.roles()
    assert node.facade is not None
    remote = AsyncMock(**{"inspect.return_value": node.facade.admin.inspect()})
    monkeypatch.setattr("raftify.monitoring.poller.connect", lambda *_, **__: remote)
    async with ClusterPoller([node.address], members.cluster.config, timeout=1) as poller:
        assert "private" in str(await poller.status())
        message = await _message_of(poller)
    assert "has refused an upgrade" in message
    assert "private" not in message


@replicated(V1, invariants=False)
async def test_an_old_voter_returns_and_deletes_a_converted_record(members: Members) -> None:
    await fill(members)
    await install(members, V3, 0.03)
    leader = await leader_in(members, "is_staging")
    revision = leader.machine.head.revision
    await until_after(members, leader, revision + 3)
    _, node, _ = await members.roles()
    # A planned stop takes time, in which the upgrade could leave its first phase.
    node.crash()
    await members.restart(node, V1)
    await members.call(node, V1.remove, "0")
    await members.restart(node, V3)
    await note(members, timeout=30)
    assert await members.agreed(lambda s: (0 in s.prices, len(s.prices))) == (False, COUNT)


@pytest.mark.parametrize("phase", ["is_staging", "moves"])
@replicated(V1, invariants=False)
async def test_a_member_continues_an_upgrade_from_a_snapshot(members: Members, phase: str) -> None:
    await fill(members)
    await install(members, V3, 0.01)
    leader = await leader_in(members, phase)
    await leader.call(lambda raft: raft.admin.make_snapshot())
    _, follower, _ = await members.roles()
    follower.machine.damage = "a test"  # the rebuild begins with a snapshot
    await members.cluster.until(lambda: follower.machine.is_usable)
    await leader.call(lambda raft: raft.admin.transfer_leader(follower.id))
    assert getattr(stored_shape(follower), phase)
    await note(members, timeout=30)
    assert await members.agreed(is_converted)
    assert await has_no_rest(members)


@replicated(V1, size=1, invariants=False, tick_interval=1.0)
async def test_the_leader_repeats_a_step_that_has_hung_ever_more_rarely(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    await note(members)
    await install(members, Hanging)
    node = await members.cluster.leader()
    now = asyncio.get_running_loop().time
    monkeypatch.setattr("raftify_objects.leader.shapes._CHECK_INTERVAL", 0.5)  # saves CPU time
    for delay in (60, 120):
        with pytest.raises(UpgradeRefused, match="time limit"):
            await note(members)
        start = now()
        await members.cluster.until(lambda: node.machine.is_upgrading, 200)
        assert now() - start == pytest.approx(delay, abs=2)


@replicated(V1, size=1, invariants=False)
async def test_the_old_release_frees_a_copy_that_exceeds_the_quota(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(members)
    await install(members, V3, 0.03)
    await leader_in(members, "is_staging")
    monkeypatch.setattr(Leadership, "available_bytes", 0)
    with pytest.raises(UpgradeRefused, match="the storage quota has no room"):
        await note(members)
    await install(members, V1)
    await members.call(await members.cluster.leader(), V1.remove, "0")
    assert await has_no_rest(members)


@replicated(V1, size=1, invariants=False)
async def test_a_waiting_job_needs_its_command(members: Members) -> None:
    await members.call(await members.cluster.leader(), V1.remove_later, "1")
    await install(members, V3)
    with pytest.raises(UpgradeRefused, match="'later' needs the command `remove`"):
        await note(members)


@replicated(V1, invariants=False)
async def test_json_calls_work_on_each_member_during_a_rolling_release(members: Members) -> None:
    await fill(members)
    _, follower, _ = await members.roles()
    await members.restart(follower, V3)

    async def price() -> str:
        arguments = '{"item": 1}'
        return (
            await follower.call(
                lambda raft: read_json(raft, "price", arguments, 60, is_administrator=True)
            )
        ).text

    # The follower's release cannot read the prices yet, so the leader answers.
    assert await price() == "1.5"
    await install(members, V3, 0.03)
    await leader_in(members, "is_staging")
    _, follower, _ = await members.roles()

    async def note_with_json(raft: Any) -> JsonAnswer:
        commands = JsonCommands(raft, is_administrator=False)
        return await commands.call("note", '{"key": 5}', None, 60)

    converted, _ = await asyncio.gather(price(), follower.call(note_with_json))
    assert converted == '"1.5"'
    assert await members.agreed(lambda state: [*state.notes]) == [5]
    service = members.callers[await members.cluster.leader()]._service
    assert service is not None
    with pytest.raises(PermissionDenied):
        await service.request(RELAY_PREFIX, Caller("shop", is_administrator=False), 0)


@replicated(V1, size=1, invariants=False)
async def test_calls_reads_and_timers_wait_for_a_long_pause(members: Members) -> None:
    await fill(members)
    await members.call(await members.cluster.leader(), Store.note_later, 7, 2.0)
    await install(members, V3, 0.2)
    node = await leader_in(members, "is_staging")
    now = asyncio.get_running_loop().time
    client = SimulatedClient(V3, members.cluster)
    short = client.with_options(timeout=0.5)
    start = now()
    async with client.client:
        errors = await asyncio.gather(
            *(short.call(Store.note, key) for key in range(3)),
            short.read(V3.price, 1),
            short.with_options(stale=True).read(V3.price, 1),
            short.watch(lambda state: state.prices),
            members.callers[node].run(lambda own: own.with_options(timeout=0.5).read(prices)),
            return_exceptions=True,
        )
        assert {*map(type, errors)} == {Upgrading}
        assert now() - start == pytest.approx(0.5, abs=0.05)
        await members.callers[node].run(lambda own: own.ready(timeout=1))
        assert await members.read(node, lambda state: len(state.notes)) == 0
        job = stored_job(node.machine, "note")
        assert job is not None
        assert job.attempts == 0
        long = client.with_options(timeout=60)
        price, _ = await asyncio.gather(long.read(V3.price, 1), long.call(Store.note, 8))
    assert price == Decimal("1.5")
    await members.cluster.until(lambda: stored_job(node.machine, "note") is None)
    assert await members.read(node, lambda state: [*state.notes]) == [7, 8]


@replicated(V1, size=1, invariants=False)
async def test_no_key_and_no_session_expires_in_the_pause(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.idempotency.KEY_SECONDS", 3)
    monkeypatch.setattr("raftify_objects.leader.sessions.SESSION_TTL", 3)
    monkeypatch.setattr("raftify_objects.leader.sessions.EXPIRY_INTERVAL", 0)
    await fill(members)
    (node,) = await members.roles()
    client = SimulatedClient(Store, members.cluster)
    async with client.client:
        keyed = client.with_options(key="k", timeout=60)
        revision = await keyed.call(Store.note, 1)
        _, session = client._connected()
        session_id = session._id
        before = node.machine.head.elapsed
        await install(members, V3, 0.1)
        await leader_in(members, "is_staging")
        await members.cluster.until(lambda: not node.machine.is_upgrading)
        node.disk_latency = 0.001
        await note(members)
        assert node.machine.head.elapsed - before > 3
        assert await keyed.call(Store.note, 1) == revision
        assert session._id == session_id
        await asyncio.sleep(3)
        assert await keyed.call(Store.note, 1) > revision


@replicated(V1, invariants=False)
async def test_only_the_watches_of_replaced_fields_end(members: Members) -> None:
    await fill(members)
    leader, *followers = await members.roles()
    for node in followers:
        await members.restart(node, V3)
        await members.cluster.converge()
    old = SimulatedClient(V1, members.cluster)
    new = SimulatedClient(V3, members.cluster)
    async with old.client, new.client:
        lost: list[Any] = [
            await old.watch(),
            *[await old.watch(t) for t in (_prices, lambda s: s.drafts)],
        ]
        notes = await old.watch(lambda state: state.notes)
        with pytest.raises(Upgrading):
            await anext(await new.watch(_prices, after=leader.machine.head.revision))
        before = leader.machine.head.revision
        await members.restart(leader, V3)
        revision = await note(members)
        lost.append(await new.watch(_prices, after=before))
        for watch in lost:
            with pytest.raises(ChangesLost):
                await anext(watch)
        assert (await anext(notes)).revision == revision
        await notes.aclose()
        with pytest.raises(ShapeMismatch, match="the data has version 3"):
            await old.watch(_prices)


def _prices(state: Any) -> Any:
    return state.prices


@replicated(V1, size=1, invariants=False)
async def test_leaders_with_threads_wait_after_two_lost_attempts(members: Members) -> None:
    (node,) = await members.roles()
    await note(members)
    await install(members, Hanging)
    for attempts in (1, 2):
        await until_attempts(members, node, attempts)
        await asyncio.sleep(1)
        node.crash()  # as if the migration had ended the process
        await members.restart(node)
    await members.cluster.leader()
    with pytest.raises(Upgrading, match=r"2 leaders in a row .* the migration Endless\.finish"):
        await note(members, timeout=1)
    await until_attempts(members, node, 3)


@effect
async def send_during_upgrade() -> int:
    await asyncio.sleep(1)
    return 7


@StoredAs("V1")
class Sender(V1):
    @command
    def send(self) -> None:
        context().schedule(None, send_during_upgrade).then(Store.note)


@replicated(Sender, invariants=False)
async def test_an_effect_of_the_old_leader_ends_after_the_upgrade(members: Members) -> None:
    await fill(members)
    leader, *followers = await members.roles()
    for node in followers:
        await members.restart(node, V3)
        await members.cluster.converge()
    await members.call(leader, Sender.send)
    await asyncio.sleep(0.5)
    await members.restart(leader, V3)
    await note(members, timeout=30)
    await asyncio.sleep(2)
    assert await members.agreed(lambda state: [*state.notes]) == [1, 7]


async def data_status(members: Members) -> DataStatus:
    await members.cluster.converge()
    reports = {node.id: node.facade.admin.inspect() for node in members.callers if node.facade}
    data = DataStatus.of(reports, [*reports])
    assert data is not None
    return data


@replicated(V1, invariants=False)
async def test_the_status_shows_the_releases_and_the_next_upgrade(members: Members) -> None:
    await note(members)
    assert (await data_status(members)).next_upgrade is None
    _, *followers = await members.roles()
    for node, when in zip(
        followers, ("the last of the next 2 restarts", "the next restart"), strict=True
    ):
        await members.restart(node, V3)
        upgrade = (await data_status(members)).next_upgrade
        assert upgrade is not None
        assert upgrade.text.startswith(f"{when} converts `prices` and drops `drafts`, with no way")


@dataclass
class Device:
    serial: str


@dataclass
class NewDevice(Device):
    model: str = ""


class Fleet(Store):
    devices: Table[int, Device]


@StoredAs("Fleet")
class NewFleet(Store):
    devices: Table[int, NewDevice]
    owner: str = ""


@replicated(NewFleet, size=1)
async def test_the_status_shows_the_kept_fields(members: Members) -> None:
    await note(members)
    await install(members, Fleet)
    await note(members)
    assert (await data_status(members)).kept_fields == ["devices.model", "owner"]
