"""Commands, reads and watches in a simulated cluster."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from raftify import Change, CommandFailed, context
from raftify.errors import ChangesLost, ConfigError, RejectEntry, StateDiverged
from raftify.model.replica import changes
from raftify.model.schema.results import NOT_ENABLED
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.cluster import SimulatedClient
from tests.support.states import Bank, Members, NoSuchAccount, NotEnoughMoney, replicated


@replicated(Bank)
async def test_each_node_has_its_own_writes(members: Members) -> None:
    for count, node in enumerate(await members.roles(), 1):
        node.apply_latency = 0.1 * (count - 1)
        assert await members.call(node, Bank.deposit, "ann") == count
        assert node.machine.state.accounts == {"ann": count}


@replicated(Bank)
async def test_exceptions_reach_the_caller(members: Members) -> None:
    client = SimulatedClient(Bank, members.cluster)
    await client.call(Bank.deposit, "ann", amount=3)
    with pytest.raises(NotEnoughMoney, match=r"^ann lacks 2$") as raised:
        await client.call(Bank.transfer, "ann", "bob", 5)
    assert raised.value.missing == 2
    with pytest.raises(NoSuchAccount):
        await client.call(Bank.transfer, "eve", "bob", 5)
    with pytest.raises(CommandFailed, match=r"Bank\.close raised KeyError: 'eve'"):
        await client.call(Bank.close, account="eve")
    with pytest.raises(KeyError, match="eve"):
        await client.read(Bank.balance, "eve")
    with pytest.raises(ConfigError, match="add a method with @query"):
        await client.read(lambda bank: bank.accounts)
    assert await client.call(Bank.transfer, "ann", "bob", 1) == 2
    assert await client.read(Bank.balance, "bob") == 1


@replicated(Bank, 1)
async def test_mistakes_change_nothing(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    (await members.read(node, lambda bank: bank.accounts)).clear()
    for mistake, message in [
        (members.call(node, Bank.deposit, "ann", "5"), "argument `amount` of Bank.deposit"),
        (members.call(node, Bank.deposit, "ann", 1 << 64), "argument `amount`"),
        (members.call(node, Bank.deposit), "missing a required argument: 'account'"),
        (members.call(node, Bank.deposit, "ann", timeout=3), r"with_options\(timeout="),
        (members.call(node, Bank.balance, "ann"), "use `read`"),
        (members.read(node, Bank.deposit, "ann"), "use `call`"),
        (members.read(node, Bank.undecorated), "Bank.undecorated has no @query"),
        (members.read(node, lambda bank: bank.deposit("ann")), "directly on a replica"),
        (members.read(node, lambda bank: bank.accounts.keys()), "return a list"),
    ]:
        with pytest.raises(ConfigError, match=message):
            await mistake
    with pytest.raises(ConfigError, match="directly on a replica"):
        node.machine.state.deposit("ann")
    for data in (b"", b"\xff", node.machine.upgrade_entry()):
        assert await node.raft.propose(data) == NOT_ENABLED
    with pytest.raises(RejectEntry, match="invalid arguments"):
        await node.raft.propose(node.machine.definition.commands["deposit"].key.encode() + b" x")
    assert await members.state() == Bank({"ann": 1})


@replicated(Bank)
async def test_the_context_is_replicated_and_its_time_never_goes_back(members: Members) -> None:
    first, second, third = await members.roles()
    vars(first.runtime)["wall_clock_offset"] = 20
    time, index = await members.call(third, Bank.lottery)
    assert (time.year, index) == (2030, first.raft.metrics().applied)
    number = (await members.state()).accounts["winner"]
    await second.raft.make_snapshot()
    await members.restart(second)
    await second.raft.ready()
    await first.raft.transfer_leader(second.id)
    assert (await members.call(third, Bank.lottery))[0] == time
    assert (await members.state()).accounts["winner"] != number
    await asyncio.sleep(30)
    assert 10 < ((await members.call(third, Bank.lottery))[0] - time) / timedelta(seconds=1) < 15


@replicated(Bank, state_check_interval=1)
async def test_a_member_with_another_state_stops(members: Members) -> None:
    *_, node = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    await members.read(node, lambda bank: bank.accounts.update(ann=2))
    with pytest.raises(StateDiverged, match=r"A read has changed the state.*debug=True.*with Node"):
        await asyncio.wait_for(node.outcome(), 5)


async def take(
    members: Members, node: SimulatedNode[Any], count: int, after: int | None
) -> list[Change]:
    async def read(caller: Any) -> list[Change]:
        watch = caller.watch(after=after)
        try:
            return [await anext(watch) for _ in range(count)]
        finally:
            await watch.aclose()

    return await members.callers[node].run(read)


@replicated(Bank)
async def test_a_watch_is_ordered_and_resumes_on_another_node(members: Members) -> None:
    leader, second, third = await members.roles()
    watching = asyncio.create_task(take(members, second, 601, 0))
    for _ in range(2):
        await asyncio.gather(*(members.call(leader, Bank.deposit, "ann") for _ in range(300)))
    with pytest.raises(NoSuchAccount):
        await members.call(leader, Bank.transfer, "eve", "ann", 1)
    *seen, failed = await watching
    assert [change.result for change in seen] == [*range(1, 601)]
    assert (seen[0].command, seen[0].arguments) == ("deposit", {"account": "ann", "amount": 1})
    assert isinstance(failed.error, NoSuchAccount)
    assert await take(members, third, 500, seen[99].index) == seen[100:]


@pytest.mark.parametrize("cause", ["full buffer", "snapshot"])
@replicated(Bank, 1)
async def test_a_watch_reports_lost_changes(
    members: Members, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    (node,) = await members.roles()
    if cause == "full buffer":
        monkeypatch.setattr(changes, "_PART_BYTES", 1000)
    for _ in range(10):
        await members.call(node, Bank.deposit, "ann")
    if cause == "snapshot":
        await node.raft.make_snapshot()
        await members.restart(node)
    index = await members.read(node, lambda _: context().index)
    with pytest.raises(ChangesLost):
        await take(members, node, 1, 0)
    await members.call(node, Bank.deposit, "ann")
    assert (await take(members, node, 1, index))[0].result == 11


@replicated(Bank, 1)
async def test_a_new_watch_omits_the_replay_after_a_restart(members: Members) -> None:
    (node,) = await members.roles()
    for _ in range(3):
        await members.call(node, Bank.deposit, "ann")
    await members.restart(node)
    watching = asyncio.create_task(take(members, node, 1, None))
    await members.call(node, Bank.deposit, "ann")
    assert (await watching)[0].result == 4
