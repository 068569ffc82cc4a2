"""The metrics of the coordination service."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from raftify import Health
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.operations import ALL, DeleteRange, Put
from raftify.coordination.store.state import Coordination
from raftify.monitoring.cluster_status import Observations
from raftify.monitoring.prometheus import _samples
from tests.support.coordination import ServiceMembers, simulated_service


@simulated_service(1)
async def test_the_metrics_follow_the_data_also_after_a_snapshot(members: ServiceMembers) -> None:
    (node,) = members.callers

    def metrics() -> dict[str, float]:
        return {
            " ".join([name.removeprefix("coordination_"), *labels.values()]): value
            for name, _, labels, value in _samples(Health("", "", ""), node.runtime.report())
            if name.startswith("coordination_") and value and not name.endswith("bytes")
        }

    for lock in "aaab":
        await members.call(node, Coordination.request_lock, lock, 600, 1, b"")
    for delay in (0, 0, 0, 600):
        await members.call(node, Coordination.enqueue, "a/b", b"1", "", delay)
    await members.call(node, Coordination.take, "a/b", 600, 1)
    for key in (b"queues/a%2Fb/dead/1", b"queues/a%2Fb/dead/1", b"queues/a"):
        await members.call(node, Coordination.put, Put(key))
    items = {"ready": 2, "delayed": 1, "taken": 1, "dead": 1}
    wanted = {"keys": 14, "leases": 5, "locks": 2, "lock_waiters": 2}
    wanted |= {f"queue_items a/b {state}": count for state, count in items.items()}
    with (await members.start_service(node)).watch(b"a", b"", 1):
        assert metrics() == wanted | {"watches": 1}
    assert metrics() == wanted
    await node.call(lambda raft: raft.make_snapshot())
    await members.restart(node)
    await members.state()
    assert metrics() == wanted
    await members.call(node, Coordination.delete, DeleteRange(ALL, ALL))
    assert metrics() == {"leases": 5}


@simulated_service(3)
async def test_status_has_one_warning_for_dead_letters_and_one_for_the_quota(
    members: ServiceMembers,
) -> None:
    for node in members.callers:
        await members.start_service(node)

    async def warnings() -> list[str]:
        await asyncio.sleep(3)
        reports = {each.address: each.runtime.report() for each in members.callers}
        observed = Observations([*reports])
        for address, report in reports.items():
            observed.record(address, report, 0)
        status = observed.status(0)
        assert status.healthy
        return sorted(problem.text.partition(": ")[2] for problem in status.problems)

    await members.call(node, Coordination.enqueue, "mail", b"1", "", 0)
    await members.call(node, Coordination.take, "mail", 1, 1)
    (dead,) = await warnings()
    assert dead.startswith("queues have dead letters (1): see `raftify-cli describe queues")
    await members.call(node, Coordination.delete, DeleteRange(ALL, ALL))
    assert not await warnings()
    for each in members.callers:
        each.machine.state.set_limit("data_bytes", 10_000)
    await members.call(node, Coordination.put, Put(b"a", bytes(9_000)))
    (quota,) = await warnings()
    assert "quota --set" in quota


def test_the_labels_and_the_work_have_a_limit() -> None:
    machine = CoordinationMachine()
    for number in range(2000):
        machine.state.enqueue(f"{number:04}\n{'x' * 200}", b"1", "", 0)
    with patch.object(machine.state, "_span", wraps=machine.state._span) as searches:
        counts = machine.reported_counts
    ready = {key.split("/", 2)[2]: n for key, n in counts.items() if "/ready/" in key}
    assert (len(ready), ready["(other)"], searches.call_count) == (51, 1950, 200)
    assert all(len(name) < 110 and name.isprintable() for name in ready)
