"""The members agree on a command that fails only on some machines (decision 29)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import field
from typing import Any

import pytest

from raftify import CommandFailed, State, command
from raftify.errors import DeadlineExceeded, SnapshotTemporarilyUnavailable, StateMachineError
from raftify.testing.simulation.cluster import SimulatedClient
from tests.model.journal import WEAK, Journal
from tests.support.states import Members, replicated


@pytest.fixture(autouse=True)
def _no_weak_machines() -> Iterator[None]:
    yield
    WEAK.clear()


@pytest.mark.parametrize("error", ["MemoryError", "RecursionError", "OSError"])
@pytest.mark.parametrize("has_snapshot", [False, True])
@replicated(Journal)
async def test_a_command_that_fails_everywhere_has_no_effect(
    members: Members, error: str, has_snapshot: bool
) -> None:
    WEAK[:] = leader, follower, _ = await members.roles()
    await members.call(leader, Journal.add, "a")
    for node in WEAK if has_snapshot else ():
        await node.raft.make_snapshot()
    results: Any = await asyncio.gather(
        members.call(leader, Journal.add, "b"),
        members.call(leader, Journal.risky, error),
        members.call(leader, Journal.add, "c"),
        return_exceptions=True,
    )
    before, failed, after = results
    assert (before, type(failed), after) == (2, CommandFailed, 3)
    assert str(failed) == f"Journal.risky raised {error}; the request had no effect"
    await follower.raft.block_machines(["later than the skipped entry"])
    WEAK.clear()
    for node in members.callers:
        await members.restart(node)
    assert await members.state() == Journal(["a", "b", "c"])


@pytest.mark.parametrize("weak", [[0], [1], [0, 1], [1, 2]])
@replicated(Journal)
async def test_a_command_that_succeeds_on_one_voter_takes_effect(
    members: Members, weak: list[int]
) -> None:
    nodes = await members.roles()
    WEAK[:] = [nodes[i] for i in weak]
    for count in (2, 4):
        assert await members.call(nodes[1], Journal.risky) == count
    assert await members.state() == Journal(["begin", "end"] * 2)


@replicated(Journal)
async def test_reads_wait_for_the_decision(members: Members) -> None:
    leader, follower, _ = await members.roles()
    WEAK[:] = [follower]
    await members.call(leader, Journal.risky)
    await members.cluster.until(lambda: follower.machine.state.lines == ["begin"])
    lines = await members.callers[follower].run(
        lambda caller: caller.with_options(stale=True).read(lambda journal: journal.lines)
    )
    assert lines == ["begin", "end"]


@pytest.mark.parametrize("has_snapshot", [False, True])
@replicated(Journal, invariants=False)  # one member computes another result
async def test_an_absent_member_undoes_a_skipped_command(
    members: Members, has_snapshot: bool
) -> None:
    leader, weak, absent = await members.roles()
    await members.call(leader, Journal.add, "a")
    WEAK[:], leader.apply_latency = [leader, weak], 0.5
    call = asyncio.create_task(members.call(leader, Journal.risky))
    await members.cluster.until(lambda: "end" in absent.machine.state.lines)
    members.cluster.network.isolate(absent.name)
    if has_snapshot:
        snapshot = asyncio.create_task(absent.raft.make_snapshot())
    with pytest.raises(CommandFailed, match="no effect"):
        await call
    if has_snapshot:  # the leader answers before this node has stored the decision
        absent.disk_latency = 2
    members.cluster.heal()
    if has_snapshot:
        with pytest.raises(SnapshotTemporarilyUnavailable):
            await snapshot
    assert await members.state() == Journal(["a"])


@replicated(Journal)
async def test_a_command_that_a_lost_leader_acknowledged_is_not_skipped(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    leader, *others = await members.roles()
    WEAK[:] = others
    assert await members.call(leader, Journal.risky) == 2
    leader.crash()
    with pytest.raises(DeadlineExceeded):
        await members.read(others[0], lambda journal: journal.lines)
    assert f"the nodes [{leader.id}] may have applied and acknowledged it" in caplog.text
    await members.restart(leader)
    assert await members.state() == Journal(["begin", "end"])


@replicated(Journal, 1)
async def test_a_command_that_fails_only_in_a_replay_is_not_skipped(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Journal.risky)
    WEAK[:] = [node]
    await members.restart(node)
    with pytest.raises(StateMachineError, match="may have been acknowledged"):
        await node.outcome()
    WEAK.clear()
    await members.restart(node)
    assert await members.state() == Journal(["begin", "end"])


@replicated(Journal)
async def test_the_only_voter_with_a_write_leaves_after_it_was_copied(members: Members) -> None:
    leader, *others = await members.roles()
    WEAK[:] = others
    assert await members.call(leader, Journal.risky) == 2
    await leader.leave()
    del members.callers[leader]
    assert await members.state() == Journal(["begin", "end"])


@replicated(Journal, invariants=False)
async def test_only_an_operator_skips_what_a_removed_voter_acknowledged(members: Members) -> None:
    leader, *others = await members.roles()
    WEAK[:] = others
    await members.call(leader, Journal.risky)
    leader.crash()
    del members.callers[leader]
    await others[0].raft.change_config(remove=[leader.id], force=True)
    await members.cluster.until(lambda: any(node.failure for node in others))
    (index,) = re.findall(r"skip_failed_entries_until=(\d+)", str([n.failure for n in others]))
    members.cluster.config.skip_failed_entries_until = int(index)
    for node in others:
        await members.restart(node)
    assert await members.state() == Journal([])


@pytest.mark.parametrize("size", [1, 3])
@replicated(Journal)
async def test_a_leader_decides_on_pending_commands_before_it_stops(
    members: Members, size: int
) -> None:
    WEAK[:] = leader, *others = await members.roles()
    for node in others[size - 1 :]:
        await node.leave()
        del members.callers[node]
    client = SimulatedClient(Journal, members.cluster)
    await client.call(Journal.add, "a")
    calls = asyncio.gather(*(client.call(Journal.risky) for _ in range(20)), return_exceptions=True)
    await members.cluster.until(lambda: "begin" in leader.machine.state.lines)
    await members.restart(leader)
    assert {type(result) for result in await calls} == {CommandFailed}
    assert await members.state() == Journal(["a"])


@replicated(Journal)
async def test_the_leader_does_not_decide_alone(members: Members) -> None:
    leader, *others = await members.roles()
    await members.call(leader, Journal.add, "a")
    WEAK[:] = [leader]
    for node in others:
        node.stall(disk=False)
    call = asyncio.create_task(members.call(leader, Journal.risky))
    later = leader.raft.metrics().last_index + 2
    with pytest.raises(DeadlineExceeded):  # it could still acknowledge that entry
        await leader.call(lambda _: leader.runtime.api.entry_status(later, timeout=4))
    members.cluster.heal()
    assert await call == 3


class Numbers(State):
    steps: list[int] = field(default_factory=list)

    @command
    def add(self, number: int, weak: list[int]) -> None:
        self.steps.append(number)
        if any(node.machine.state is self and node.id in weak for node in WEAK):
            raise MemoryError
        self.steps.append(number)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(i, marks=pytest.mark.long) for i in range(1, 70))]
)
@replicated(
    Numbers, invariants=False, snapshot_entries=7, snapshot_keep_entries=2, state_check_interval=2
)
async def test_results_match_the_state_during_partitions(members: Members, seed: int) -> None:
    cluster, random = members.cluster, members.cluster.random
    WEAK[:] = await members.roles()
    client, applied = SimulatedClient(Numbers, cluster).with_options(timeout=100), []

    async def add(number: int) -> None:
        with suppress(CommandFailed):
            await client.call(Numbers.add, number, random.sample([1, 2, 3], random.randrange(4)))
            applied.append(number)

    for first in range(0, 24, 4):
        calls = asyncio.gather(*map(add, range(first, first + 4)))
        await asyncio.sleep(random.random() * random.choice([0.02, 2]))
        cluster.network.isolate(random.choice(WEAK).name)
        await asyncio.sleep(random.random() * 5)
        cluster.heal()
        await calls
        assert sorted((await members.state()).steps) == sorted(applied * 2)
        await members.restart(random.choice(WEAK))


@replicated(Numbers)
async def test_the_leader_fails_while_the_others_wait_for_its_snapshot(members: Members) -> None:
    leader, *others = await members.roles()
    await members.call(leader, Numbers.add, 0, [])
    WEAK[:], leader.disk_latency = [leader, *others], 0.3
    await members.call(leader, Numbers.add, 1, [node.id for node in others])
    leader.stall(disk=False)
    call = asyncio.create_task(members.call(leader, Numbers.add, 2, [1, 2, 3]))
    await members.cluster.until(
        lambda: all(n.runtime.context.raw.raft.pending_request_snapshot for n in others)
    )
    leader.unstall()
    with pytest.raises(CommandFailed, match="no effect"):
        await call
    assert await members.state() == Numbers([0, 0, 1, 1])
