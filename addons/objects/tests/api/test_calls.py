"""Commands and reads in a simulated cluster."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from unittest.mock import patch

import pytest

from addons.objects.tests.support.states import (
    Bank,
    Members,
    NoSuchAccount,
    NotEnoughMoney,
    SimulatedClient,
    replicated,
)
from raftify import RejectEntry
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    NoLeader,
    OutcomeUnknown,
    QueryFailed,
    UnsupportedCommand,
)
from raftify.sessions import OPEN_ENTRY
from raftify_objects import CommandFailed
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.host.extension import calls_of
from raftify_objects.leader import sessions
from raftify_objects.prefixes import POSITION_QUERY
from raftify_objects.watch.history import ChangeHistory


@replicated(Bank)
async def test_each_node_has_its_own_writes(members: Members) -> None:
    for count, node in enumerate(await members.roles(), 1):
        node.apply_latency = 0.1 * (count - 1)
        assert await members.call(node, Bank.deposit, "ann") == count
        stale = members.callers[node].run(
            lambda own: own.with_options(stale=True).read(Bank.balance, "ann")
        )
        assert await stale == count


@pytest.mark.slow
@replicated(Bank)
async def test_a_member_that_never_had_data_answers_no_stale_read(members: Members) -> None:
    await members.call(await members.cluster.leader(), Bank.deposit, "ann")
    node = members.cluster.new_machine()
    await members.restart(node, Bank)
    for query in (Bank.balance, lambda bank, name: name in bank.accounts):
        with pytest.raises(NoLeader, match="has no data yet"):
            await members.callers[node].run(
                lambda own, query=query: own.with_options(stale=True).read(query, "ann")  # type: ignore[misc]
            )


@replicated(Bank)
async def test_a_stale_function_waits_while_the_state_is_wrong(members: Members) -> None:
    _, node, _ = await members.roles()
    await members.call(node, Bank.deposit, "ann")

    async def read() -> object:
        return await members.callers[node].run(
            lambda own: own.with_options(stale=True, timeout=1).read(lambda _: "read")
        )

    condition = node.runtime._runner.condition
    condition.differ_from_leader()
    with pytest.raises(DeadlineExceeded, match="repair"):
        await read()
    condition.trust_as_leader()
    assert await read() == "read"


@replicated(Bank, 1)
async def test_an_exception_fails_the_query_for_the_start_of_a_watch(members: Members) -> None:
    [node] = await members.roles()
    with (
        patch.object(ChangeHistory, "position", side_effect=ValueError("secret")),
        pytest.raises(QueryFailed, match="see the member's log"),
    ):
        await node.raft.query(POSITION_QUERY)


@replicated(Bank)
async def test_exceptions_reach_the_caller_and_change_nothing(members: Members) -> None:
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
async def test_the_caller_learns_that_a_command_has_run_if_its_result_was_dropped(
    members: Members,
) -> None:
    client = SimulatedClient(Bank, members.cluster)
    send, attempts = ClientCalls(client.client).request, list[bytes]()

    async def lose_the_first_response(request: bytes, timeout: float | None) -> bytes:
        if request != OPEN_ENTRY:
            attempts.append(request)
        response = await send(request, timeout=timeout)
        if len(attempts) == 1:
            raise OutcomeUnknown("the response was lost")
        return response

    with (
        patch.object(ClientCalls, "request", staticmethod(lose_the_first_response)),
        patch.multiple(sessions, _SMALL_RESULT_BYTES=0, MAX_SESSION_BYTES=0),
    ):
        client._connect(client.client)
        with pytest.raises(OutcomeUnknown, match="has run") as raised:
            await client.call(Bank.deposit, "ann")
    assert "once or never" not in str(raised.value)
    assert len(attempts) == 2
    assert await client.read(Bank.balance, "ann") == 1


@replicated(Bank, 1)
async def test_mistakes_change_nothing(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    for mistake, message in [
        (members.call(node, Bank.deposit, "ann", "5"), "argument `amount` of Bank.deposit"),
        (members.call(node, Bank.deposit), "missing a required argument: 'account'"),
        (members.call(node, Bank.deposit, "ann", timeout=3), r"with_options\(timeout="),
        (members.call(node, Bank.balance, "ann"), "use `read`"),
        (members.read(node, Bank.deposit, "ann"), "use `call`"),
        (members.read(node, Bank.undecorated), "Bank.undecorated has no @query"),
    ]:
        with pytest.raises(ConfigError, match=message):
            await mistake
    for data in (b"", b"\xff"):
        with pytest.raises(RejectEntry, match="accepts no proposals"):
            await node.raft.propose(data)
        with pytest.raises(UnsupportedCommand):
            await calls_of(node.raft).request(data)
        with pytest.raises(UnsupportedCommand):
            await node.raft.query(data)
    assert await members.agreed(lambda bank: dict(bank.accounts)) == {"ann": 1}


@pytest.mark.slow
@replicated(Bank)
async def test_the_time_never_goes_back(members: Members) -> None:
    first, second, third = await members.roles()
    vars(first.runtime)["wall_clock_offset"] = 20
    time, _, revision = await members.call(third, Bank.clocks)
    assert time.year == 2030
    await second.raft.admin.make_snapshot()
    await members.restart(second)
    await second.raft.ready()
    await first.raft.admin.transfer_leader(second.id)
    assert (await members.call(third, Bank.clocks))[::2] == (time, revision + 1)
    await asyncio.sleep(30)
    assert 10 < ((await members.call(third, Bank.clocks))[0] - time) / timedelta(seconds=1) < 15
