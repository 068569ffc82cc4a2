"""The workers and the lock holders of a fault run. `lease_audit.py` has their checks.

Each one is a simulated process with a client. So a freeze also stops its renewals and its timers,
and a kill runs none of its `finally` blocks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import AbstractContextManager, suppress
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from addons.objects.tests.robustness.simulation.audit import FAILURES, Audit
from addons.objects.tests.robustness.simulation.depot import Depot, Update, print_letter
from addons.objects.tests.support.states import SimulatedClient
from raftify.concurrency.tasks import settle
from raftify.errors import NodeStopped, OutcomeUnknown, Rejected, TransportError
from raftify.testing.fault_injection import Actor, RunContext, sleep_until_end
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.process import Process
from raftify_objects import HeldLock
from raftify_objects.api import worker
from raftify_objects.errors import LeaseLost, WaitTimeout
from raftify_objects.jobs.workers.requests import TakeJobs, decode_work_request

#: The errors that the faults explain.
_EXPECTED = (Rejected, OutcomeUnknown, NodeStopped, TransportError, TimeoutError)
#: Seconds. A worker cannot have a shorter one.
_WORKER_TTL = 1.0
#: Seconds in which a holder must write after the faults.
_FINAL_TIMEOUT = 60.0
#: The workers and holders of a run have far fewer pending requests than this.
_MANY_REQUESTS = 1000


def repeatable_workers(seed: int | str) -> AbstractContextManager[object]:
    """Replace the random tokens and the process name of the workers, which get into the log."""
    return patch.multiple(
        worker,
        secrets=SimpleNamespace(token_bytes=Random(f"{seed}/tokens").randbytes),
        socket=SimpleNamespace(gethostname=lambda: "worker"),
        os=SimpleNamespace(getpid=lambda: 1),
    )


class _UnreliableClient(SimulatedClient[Depot]):
    """Loses some answers to a worker, and repeats some of its requests late, during the faults."""

    def __init__(self, context: RunContext, random: Random) -> None:
        super().__init__(Depot, context.cluster)
        self.repetitions: list[asyncio.Task[None]] = []
        self._context = context
        self._random = random
        self._lock_backend().random = random
        self._lock_backend().process_name = lambda: "holder"

    async def _request(self, data: bytes, timeout: float) -> bytes:
        response = await super()._request(data, timeout)
        if self._context.over:
            return response
        if not isinstance(decode_work_request(data), TakeJobs) and self._random.random() < 0.4:
            self.repetitions.append(asyncio.create_task(self._repeat(data, timeout)))
        if self._random.random() < 0.08:
            self._context.observations["lost answers to workers"] += 1
            raise OutcomeUnknown("the connection broke")
        return response

    async def _repeat(self, data: bytes, timeout: float) -> None:
        """The delay is a little longer than that of the job's next attempt."""
        await asyncio.sleep(self._random.choice([1.1, 1.3, 2.3]))
        with suppress(*_EXPECTED):
            await super()._request(data, timeout)


class _Program(Actor):
    """Runs `main` in a process, and freezes, kills or stops that process at random times."""

    #: The name of such processes in the report.
    plural: str
    #: Mean seconds between two faults of the process.
    fault_interval: float

    def __init__(self, context: RunContext, audit: Audit, name: str) -> None:
        super().__init__(context)
        self._audit = audit
        self._name = name
        self._random = Random(f"{context.config.seed}/{name}")
        self._loop = context.cluster.loop
        self._is_frozen_until_check = False

    async def main(self, client: SimulatedClient[Depot]) -> None:
        """Run until cancelled."""
        raise NotImplementedError

    async def run(self) -> None:
        context = self.context
        self._start()
        while True:
            await sleep_until_end(context, self._random.expovariate(1 / self.fault_interval))
            if context.over:
                return
            chance = self._random.random()
            if chance < 0.6:
                await asyncio.sleep(self._freeze(self._random.uniform(0.7, 4)))
            elif chance < 0.9:
                context.count_fault(f"killed {self.plural}")
                self._loop.kill(self._process)
                self._start()
            else:
                context.count_fault(f"stopped {self.plural}")
                await self._stop()
                self._start()

    async def after_faults(self) -> None:
        """Freeze the process until its `check`, if the leader may admit only a few requests.

        The callers are checked before it, and each of their calls must succeed. They share the
        limit with this process, and a worker with two jobs can already fill it.
        """
        limit = self.context.cluster.config.max_pending_requests
        # With mixed settings, each restart of a node can give it the small limit.
        if limit < _MANY_REQUESTS or self.context.config.mixed_configs:
            self._is_frozen_until_check = True
            self._loop.pause(self._process)

    async def check(self, members: list[SimulatedNode]) -> None:
        """The process must recover without a restart, unless it knows no current member."""
        self._is_frozen_until_check = False
        self._loop.resume(self._process)
        if self._addresses.isdisjoint(node.address for node in members):
            self._loop.kill(self._process)
            self._start()

    async def finish(self, members: list[SimulatedNode]) -> None:
        await self._stop()

    def _start(self) -> None:
        self._addresses = {node.address for node in self.context.cluster.nodes.values()}
        self._process = self._loop.process(self._name)
        self._task = self._process.run(asyncio.create_task, self._run_main())

    async def _run_main(self) -> None:
        client = _UnreliableClient(self.context, self._random)
        try:
            await self.main(client)
        except Exception as error:  # noqa: BLE001 - it ends the run at once
            self._loop.fail(error)
        finally:
            await settle(*client.repetitions)
            await client._end_locks()
            await client.client.close()

    async def _stop(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    def _freeze(self, seconds: float) -> float:
        """Pause the process after its current callback. Return `seconds`."""
        self.context.count_fault(f"frozen {self.plural}")
        self._loop.pause(self._process)
        self._loop.schedule(None, seconds, self._end_freeze, self._process)
        return seconds

    def _end_freeze(self, process: Process) -> None:
        if not self._is_frozen_until_check:
            self._loop.resume(process)


class Worker(_Program):
    """Runs the jobs of `print_letter`, also during the final audit."""

    plural = "workers"
    fault_interval = 2.0

    async def main(self, client: SimulatedClient[Depot]) -> None:
        await client.work(print_letter, ttl=_WORKER_TTL, grace=self._random.choice([0, 0.3]))


class Holder(_Program):
    """Increases a counter under a lock. It ignores `lost`, so only the fence protects the data."""

    plural = "holders"
    #: A holder also freezes itself.
    fault_interval = 5.0

    def __init__(self, context: RunContext, audit: Audit, name: str) -> None:
        super().__init__(context, audit, name)
        self._writes = 0
        self._wants_last_write = asyncio.Event()
        self._has_written = asyncio.Event()

    async def main(self, client: SimulatedClient[Depot]) -> None:
        random = self._random
        while not self.context.over:
            await self._try_to_increase(client)
            await asyncio.sleep(random.expovariate(6))
        await self._wants_last_write.wait()
        writes = self._writes
        while self._writes == writes:
            await self._try_to_increase(client)
            await asyncio.sleep(0.1)
        self._has_written.set()

    async def check(self, members: list[SimulatedNode]) -> None:
        """No dead contender blocks a lock forever."""
        await super().check(members)
        self._wants_last_write.set()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_written.wait(), _FINAL_TIMEOUT)
        if not self._has_written.is_set():
            self.context.fail(f"{self._name} cannot write after the faults")

    async def _try_to_increase(self, client: SimulatedClient[Depot]) -> None:
        """An error ends the block: a write with an unknown outcome could follow the next read."""
        random = self._random
        name = random.choice("aaaaab")
        ttl = random.choice([0.3, 0.3, 1.0])
        with suppress(LeaseLost, WaitTimeout, *_EXPECTED):
            async with client.lock(name, ttl=ttl, wait=random.choice([0.2, 3.0, 3.0])) as held:
                for _ in range(random.randint(1, 2)):
                    await self._increase(held, name, ttl)

    async def _increase(self, held: HeldLock[Depot], name: str, ttl: float) -> None:
        random = self._random
        value = await held.read(Depot.counter, name)
        if not self.context.over and random.random() < 0.25:
            self._freeze(ttl * random.uniform(0.7, 3))
        await asyncio.sleep(random.choice([0, 0, 0.05, 0.25]))
        number = self._audit.start_call()
        call = held.call(Depot.increase, number, name, Update(value + 1, held.token))
        if isinstance(error := await _audited(self._audit, number, call), LeaseLost):
            self.context.observations["writes that the fence has refused"] += 1
            raise error
        self._writes += 1


class Customer(Actor):
    """Schedules the jobs of the workers. The other callers replace and cancel the named ones."""

    def __init__(self, context: RunContext, audit: Audit) -> None:
        super().__init__(context)
        self._audit = audit
        self._random = Random(f"{context.config.seed}/customer")

    async def run(self) -> None:
        random = self._random
        client = SimulatedClient(Depot, self.context.cluster)
        async with client.client:
            while not self.context.over:
                number = self._audit.start_call()
                delay = random.choice([None, None, 0.3])
                name = random.choice(["", "", "", "a"])
                call = client.with_options(timeout=1).call(Depot.plan, number, "print", delay, name)
                with suppress(*_EXPECTED):
                    await _audited(self._audit, number, call)
                await sleep_until_end(self.context, random.expovariate(2))


async def _audited(audit: Audit, number: int, call: Coroutine[Any, Any, object]) -> object:
    """Return the result of a call or one of `FAILURES`, after its comparison with the log."""
    try:
        outcome = await call
    except FAILURES as error:
        outcome = error
    except Rejected:
        audit.on_rejection(number)
        raise
    audit.on_result(number, outcome)
    return outcome


def lease_users(context: RunContext, audit: Audit) -> list[Actor]:
    """Return the actors that use locks and workers."""
    workers = [Worker(context, audit, f"worker {number}") for number in range(2)]
    holders = [Holder(context, audit, f"holder {number}") for number in range(2)]
    return [Customer(context, audit), *workers, *holders]
