"""The fault run of the primitives passes, and each of its checks can fail."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from examples.support.children import TOP
from raftify.concurrency.leases import lease as leases
from raftify.coordination.store import key_values as store
from raftify.coordination.store.state import Coordination
from raftify.coordination.store.watches import WatchHub
from tests.coordination.fault_run import RECOVERY_RULE, FaultRun, run_seed
from tests.support.coordination import ServiceMembers, simulated_service

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("seed", range(3))
def test_the_guarantees_hold(seed: int) -> None:
    unchecked = BUGS.keys() - run_seed(seed).observations.keys()
    assert unchecked == (set() if seed == 1 else {RECOVERY_RULE})


@pytest.mark.release
def test_a_seed_repeats_its_digest_in_another_process() -> None:
    """The other process has another process id, other string hashes and other memory addresses.

    The run of this seed has a recovery, which also needs random ids.
    """
    program = "from tests.coordination.fault_run import run_seed; print(run_seed(1).digest)"
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=TOP, env=environment)
    assert output.decode().strip() == run_seed(1).digest


def ending(changes: dict[str, str]) -> Callable[[Any], Any]:
    return lambda f: lambda self, job, how, *args: f(self, job, changes.get(how, how), *args)


def starting_late(watch: Any) -> Any:
    """Only the watches of maps miss events. Waiters for a lock would otherwise wait forever."""
    return lambda hub, key, end, start: watch(hub, key, end, start + 20 * key.startswith(b"maps/"))


#: For each rule: an attribute, and a function that returns its faulty version.
BUGS: dict[str, tuple[object, str, Callable[[Any], Any]]] = {
    "one holder": (Coordination, "_position_of", lambda f: lambda *a: f(*a[:-1], 2)),
    "lost before the next holder": (leases.Lease, "_expire", lambda _: lambda *_: None),
    "the holder's time ends first": (leases, "_DRIFT_FACTOR", lambda _: 1.05),
    "no lease ends early": (
        store,
        "StoredLease",
        lambda f: lambda *a: f(*a[:2], a[2] - 0.1, *a[3:]),
    ),
    "no lease ends late": (
        store,
        "StoredLease",
        lambda f: lambda *a: f(*a[:2], a[2] + 1.1, *a[3:]),
    ),
    RECOVERY_RULE: (store, "_revision_after_recovery", lambda _: lambda revision, _: revision),
    "no item is lost": (Coordination, "_end_job", ending({"failed": "done"})),
    "no delivery after an ack": (Coordination, "_end_job", ending({"done": "failed"})),
    "complete watches": (WatchHub, "watch", starting_late),
}


@pytest.mark.release
@pytest.mark.parametrize("rule", BUGS)
@simulated_service(invariants=False)
async def test_each_check_can_fail(
    members: ServiceMembers, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name, spoil = BUGS[rule]
    monkeypatch.setattr(owner, name, spoil(getattr(owner, name)))
    assert rule in await FaultRun(members, has_wild_clocks=True).run(
        recovers=rule == RECOVERY_RULE, until=rule
    )
