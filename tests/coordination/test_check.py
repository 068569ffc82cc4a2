"""`raftify.testing.check` and the debug mode with the commands of all primitives."""

from __future__ import annotations

from collections import Counter
from dataclasses import field
from pathlib import Path
from typing import Literal

import pytest
from hypothesis import strategies as st

from raftify import Node, command, context
from raftify.coordination.store.operations import StoredKey
from raftify.coordination.store.state import Coordination, Delivery, lock_key
from raftify.testing import check
from tests.support.ports import free_address

pytestmark = pytest.mark.long


class WithWorkers(Coordination):
    """Adds calls that need earlier results, which generated arguments do not match."""

    jobs: list[Delivery] = field(default_factory=list)

    @command
    def work(self, outcome: Literal["done", "failed", "unused"], is_stale: bool) -> None:
        self.enqueue("a", b"", "", 0)
        self.jobs.append(self.take("a", 0.5, 2))
        job = self.jobs[0 if is_stale else -1]
        before = {key for key in self.values if b"/items/" in key}
        is_accepted = self.finish(job.timer, job.revision, outcome, 0)
        assert not self.finish(job.timer, job.revision, outcome, 0)
        gone = [k for k in before if not {k, k.replace(b"items", b"dead")} & self.values.keys()]
        assert len(gone) == (is_accepted and outcome == "done")

    @command
    def release_first(self) -> None:
        self.request_lock("a", 1, 1, b"")
        assert self.release_lock(self.contenders("a").kvs[0].lease)
        valid = {i for i, lease in self.leases.items() if lease.deadline > context().elapsed}
        self.expire()
        assert valid == self.leases.keys()


def invariant(state: Coordination) -> None:
    keys = state.sorted_keys
    assert keys == sorted(state.values)
    for name in ("a", "a/b"):
        tokens = [kv.create_revision for kv in state.contenders(name).kvs]
        found = [kv for kv in state.values.values() if kv.key == lock_key(name, kv.lease)]
        assert tokens == sorted(kv.create_revision for kv in found if kv.lease)
        holders = [t for t in tokens if (p := state.lock_position(name, t, 1)) and not p.blockers]
        assert holders == sorted(tokens)[:1]
    attached = {(i, key) for i, lease in state.leases.items() for key in lease.keys}
    assert attached == {(kv.lease, kv.key) for kv in state.values.values() if kv.lease}
    # Each item is either ready or has one timer.
    places = [k.split(b"/", 5)[5] for k in keys if k.startswith(b"queue-timers/")]
    places += [k.split(b"/", 3)[3] for k in keys if k.startswith(b"queues/") and b"/ready/" in k]
    assert Counter(places) == Counter(k.split(b"/", 3)[3] for k in keys if b"/items/" in k)
    # The history, which the watches read, is ordered and leads to the current values.
    replayed: dict[bytes, StoredKey | None] = {}
    for current, previous in state.history:
        assert replayed.get(current.key, previous) == previous
        assert previous is None or previous.mod_revision < current.mod_revision
        replayed[current.key] = current if current.version else None
    assert all(state.values.get(key) == kv for key, kv in replayed.items())


# One seed misses some commands, but it must run those of `WithWorkers`.
@pytest.mark.filterwarnings(r"ignore:no generated call(?!.*\.(work|release_first)\b)")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("kind", "seed"), [(Coordination, 2), (WithWorkers, 0)])
def test_generated_calls(kind: type[Coordination], seed: int) -> None:
    strategies = {"name": st.sampled_from(["a", "a/b"])}
    check(kind, seeds=[seed], strategies=strategies, invariant=invariant)


async def test_the_debug_mode_has_the_elapsed_time(tmp_path: Path) -> None:
    me = free_address()
    async with Node(Coordination, address=me, cluster=[me], data_dir=tmp_path, debug=True) as node:
        assert not (await node.call(Coordination.request_lock, "a", 5, 1, b"")).blockers
