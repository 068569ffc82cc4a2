"""What developers do by default loses no data (decision 35). The tests share three processes."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from typing import TypeAlias

import pytest
import pytest_asyncio
from pydantic import SecretStr

from addons.objects.tests.server.cluster import MEMBERS, ThreeProcesses, three_processes
from addons.objects.tests.server.member import CONFIG
from addons.objects.tests.server.shop import Item, Payment, Shop
from raftify_objects import CommandFailed

pytestmark = [pytest.mark.real, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(120)]

Cluster: TypeAlias = ThreeProcesses[Shop]
BALANCES = {"ann": 100}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with three_processes(Shop, tmp_path_factory.mktemp("shop")) as cluster:
        await cluster.start(*MEMBERS)
        await cluster.client.call(Shop.open, "ann", 100)
        yield cluster


async def crash_leader(cluster: Cluster) -> None:
    """After kill -9, the member builds its records from the snapshot and the log."""
    leader = await cluster.leader()
    await cluster.kill(leader)
    await cluster.start(leader)


@pytest.mark.slow
async def test_an_edited_command_changes_no_earlier_record(cluster: Cluster) -> None:
    call, orders = cluster.client.call, await cluster.agreed(Shop.all_orders)
    for customer, quantity in ("ann", 50), ("bob", 1):
        orders[await call(Shop.order, customer, quantity)] = customer
    await cluster.restart(0, MAX_QUANTITY="10")
    await cluster.restart(1, MAX_QUANTITY="10")
    await cluster.kill(2)
    cluster.environments[2]["MAX_QUANTITY"] = "10"
    await cluster.start(2)
    with pytest.raises(ValueError, match="at most 10"):
        await call(Shop.order, "ann", 50)
    assert await cluster.agreed(Shop.all_orders) == orders


@pytest.mark.slow
async def test_a_slow_release_and_its_rollback_stop_no_member(cluster: Cluster) -> None:
    call, orders = cluster.client.call, await cluster.agreed(Shop.all_orders)
    old = cluster.environments[0].get("MAX_QUANTITY", "100")
    orders[await call(Shop.order, "cy", 5)] = "cy"
    await cluster.restart(0, MAX_QUANTITY="2")
    await cluster.elect(1)
    orders[await call(Shop.order, "di", 5)] = "di"  # the new release would refuse it
    await cluster.elect(0)
    with pytest.raises(ValueError, match="at most 2"):
        await call(Shop.order, "ed", 5)
    await asyncio.sleep(4 * CONFIG.state_check_interval)  # the members compare their records
    assert await cluster.agreed(Shop.all_orders) == orders

    await cluster.restart(0, MAX_QUANTITY=old)
    await cluster.elect(0)
    orders[await call(Shop.order, "ed", 5)] = "ed"
    assert await cluster.agreed(Shop.all_orders) == orders


async def test_an_exception_keeps_no_half_of_a_command(cluster: Cluster) -> None:
    with pytest.raises(CommandFailed, match="KeyError"):
        await cluster.client.call(Shop.transfer, "ann", "typo", 30)
    assert await cluster.agreed(Shop.balances) == BALANCES


async def test_a_random_id_survives_a_restart(cluster: Cluster) -> None:
    key = await cluster.client.call(Shop.register, "ann")
    await crash_leader(cluster)
    assert await cluster.agreed(Shop.all_users) == {key: "ann"}


@pytest.mark.slow
async def test_an_os_error_fails_only_its_call(cluster: Cluster) -> None:
    for nanoseconds, error in (None, "PermissionError"), (1_700_000_000 * 10**9, "OSError|year"):
        with pytest.raises(CommandFailed, match=error):
            await cluster.client.call(Shop.close_account, "ann", nanoseconds)
    await crash_leader(cluster)
    assert await cluster.agreed(Shop.balances) == BALANCES


@pytest.mark.slow
async def test_a_loop_over_a_huge_argument_fails_only_its_call(cluster: Cluster) -> None:
    with pytest.raises(CommandFailed, match="time limit"):
        await cluster.client.call(Shop.add_interest, "ann", 10**15)
    await cluster.client.call(Shop.transfer, "ann", "ann", 1)
    await crash_leader(cluster)
    assert await cluster.agreed(Shop.balances) == BALANCES


@pytest.mark.slow
async def test_a_subclass_fails_at_once_and_not_in_a_snapshot_or_join(cluster: Cluster) -> None:
    await cluster.client.call(Shop.stock, "pen", is_gift=False)
    with pytest.raises(CommandFailed, match=r"Shop\.items.*Gift"):
        await cluster.client.call(Shop.stock, "cup", is_gift=True)
    leader = await cluster.leader()
    await cluster.clients[leader].raft.admin.make_snapshot()
    wiped = (leader + 1) % len(MEMBERS)
    await cluster.kill(wiped)
    shutil.rmtree(cluster.directories[wiped])
    await cluster.start(wiped)
    assert await cluster.agreed(Shop.all_items) == [Item("pen")]
    await cluster.wait_for_voters()


@pytest.mark.slow
async def test_a_pydantic_model_is_stored_as_it_is(cluster: Cluster) -> None:
    stored = await cluster.client.call(Shop.pay, Payment(cents=200, card=SecretStr("4242")))
    assert (stored.cents, stored.card.get_secret_value()) == (200, "4242")
    await crash_leader(cluster)
    assert await cluster.agreed(Shop.all_payments) == [stored]
