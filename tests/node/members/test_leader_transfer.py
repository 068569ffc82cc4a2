"""LeaderTransfer: the choice of the new leader, and timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftify.core.types import ConfState
from raftify.errors import ConfChangeRejected
from raftify.features.probes import ClusterHealth
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.settings.config import Config
from raftify.settings.peers import Membership
from raftify.wire.records import Release
from raftify.wire.report import MemberHealth

CONFIG = Config()
TRANSFER_TIMEOUT = 2 * CONFIG.election_timeout
#: The last entry that each voter has acknowledged. Node 6 is inactive.
MATCHED = {1: 9, 2: 7, 3: 7, 4: 5, 5: 4, 6: 8}


class RejectingExecutor:
    """Records the chosen node and the timeout of each transfer, and rejects it."""

    def __init__(self) -> None:
        self.calls: list[tuple[int, float]] = []

    async def submit(self, act: Callable[[Any, Any, float], None], timeout: float) -> int:
        future = asyncio.get_running_loop().create_future()
        act(SimpleNamespace(transfer_leader=lambda *_: None), future, 0.0)
        self.calls.append((await future, timeout))
        raise ConfChangeRejected("rejected by the test")


def make_transfer(
    executor: RejectingExecutor,
    matched: dict[int, int] = MATCHED,
    members: dict[int, MemberHealth] | None = None,
    *,
    committed: int = 0,
) -> LeaderTransfer:
    progress = {i: SimpleNamespace(matched=at) for i, at in matched.items()}
    raw = SimpleNamespace(
        status=lambda: SimpleNamespace(progress=progress),
        progress=progress.get,
    )
    membership = Membership(conf_state=ConfState(voters=(1, 2, 3, 4, 6)))
    state = SimpleNamespace(is_leader=True, node_id=1, membership=membership, committed=committed)
    state.cluster_release = Release()
    state.applied = state.applicable = committed
    activity = SimpleNamespace(
        stopping=set(), releases={}, is_inactive=lambda node_id: node_id == 6
    )
    activity.has_applied = lambda *_: True
    health = ClusterHealth()
    health.update({1: MemberHealth(0.001), **(members or {})}, membership, 0)
    context = SimpleNamespace(
        state=state,
        raw=raw,
        activity=activity,
        config=CONFIG,
        loop_executor=executor,
    )
    transfer = LeaderTransfer(cast("NodeContext", context), health)
    for _ in range(CONFIG.raft_config.election_tick):
        transfer.on_tick()
    return transfer


SLOW, LAST = MemberHealth(disk_seconds=1), MemberHealth(priority=-1)


@pytest.mark.parametrize(
    ("members", "chosen"),
    [
        ({2: SLOW}, 3),
        ({2: LAST}, 3),
        ({3: MemberHealth(priority=1)}, 3),
        ({2: SLOW, 3: LAST}, 3),
        ({2: MemberHealth(can_lead=False), 3: SLOW}, 3),
        ({2: LAST, 3: LAST, 4: MemberHealth(priority=1)}, 2),
    ],
)
async def test_the_target_is_ready_then_healthy_then_preferred(
    members: dict[int, MemberHealth], chosen: int
) -> None:
    """Node 4 has not caught up."""
    assert make_transfer(RejectingExecutor(), members=members, committed=7).choose() == chosen


@pytest.mark.parametrize(
    ("timeout", "expected"),
    [(None, TRANSFER_TIMEOUT), (60.0, TRANSFER_TIMEOUT), (0.25, 0.25), (0.0, 0.0)],
)
async def test_the_timeout_limits_the_transfer(timeout: float | None, expected: float) -> None:
    """A timeout of 0 was treated as no timeout."""
    executor = RejectingExecutor()
    await make_transfer(executor).transfer_to_best(timeout=timeout)
    assert executor.calls == [(2, expected)]


@pytest.mark.parametrize(("among", "chosen"), [({3, 4}, 3), ({4, 5, 1}, 4), ({3, 6}, 3)])
async def test_the_new_leader_is_one_of_the_given_voters(among: set[int], chosen: int) -> None:
    executor = RejectingExecutor()
    await make_transfer(executor).transfer_to_best(among=among)
    assert [to for to, _ in executor.calls] == [chosen]


async def test_transfer_to_best_does_nothing_without_an_active_voter() -> None:
    executor = RejectingExecutor()
    await make_transfer(executor).transfer_to_best(among={5, 6})
    assert executor.calls == []


async def test_without_an_id_the_most_up_to_date_voter_is_chosen() -> None:
    executor = RejectingExecutor()
    with pytest.raises(ConfChangeRejected, match="rejected by the test"):
        await make_transfer(executor).transfer(0, timeout=1)
    assert executor.calls == [(2, pytest.approx(1, abs=0.5))]


async def test_transfer_fails_without_an_active_voter() -> None:
    with pytest.raises(ConfChangeRejected, match=r"no other voter was active .* start or add one"):
        await make_transfer(RejectingExecutor(), {1: 9, 6: 8}).transfer(0, timeout=1)
