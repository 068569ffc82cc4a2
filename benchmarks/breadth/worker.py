"""A measured process: a node, a client, or a process without a cluster.

The argument before the `Setup` is the name of the state machine. `benchmarks.process` has the
protocol, and these are the commands:

    cpu()                CPU seconds of the process and of the commands that it has run
    state()              only nodes
    catch_up()           only nodes: wait until all acknowledged writes are applied
    run(case, seconds)   repeat a `Case`, and return the number of operations
"""

from __future__ import annotations

import resource
import sys
import time
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import cached_property
from importlib import import_module
from itertools import count
from tempfile import mkdtemp
from types import ModuleType
from typing import Any

import grpc

from benchmarks.breadth import calls, local
from benchmarks.breadth.rows import Case
from benchmarks.node import create_node
from benchmarks.process import Setup, run_process, state_of
from examples.support.children import Handler, serve_commands
from raftify import RaftifyError, blocking, create_client

_MODULES = {"rich": "rich", "sqlalchemy": "orm"}


async def cpu() -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


class Worker:
    """The commands of a process. `target` is its node or its client."""

    def __init__(self, setup: Setup, module: ModuleType, target: Any) -> None:
        self._setup = setup
        self._module = module
        self._target = target
        self._numbers = count()
        self._local_operations: dict[Case, local.Operation] = {}

    async def state(self) -> dict[str, object]:
        return state_of(self._target, 0)

    async def catch_up(self) -> None:
        await self._target.read_index()

    async def run(self, fields: list[Any], seconds: float) -> int:
        try:
            return await self._repeat(Case(*fields), seconds)
        except Exception as error:
            # Any other class would end the process, and with it the cases that work.
            raise RaftifyError(repr(error)) from error

    async def _repeat(self, case: Case, seconds: float) -> int:
        def entry() -> Any:
            return self._module.ENTRIES[case.entry](next(self._numbers))

        match case.caller:
            case "local":
                if case not in self._local_operations:
                    self._local_operations[case] = local.operation_of(case, mkdtemp())
                return calls.repeat_blocking(self._local_operations[case], seconds)
            case "CLI":
                return await calls.run_command(self._leader_address, case)
            case "stub":
                return await calls.run_stub(self._channel, case, entry, seconds)
            case "blocking":
                return await calls.run_threads(self._blocking_client, case, entry, seconds)
            case _:
                return await calls.run_async(self._target, case, entry, seconds)

    @property
    def _leader_address(self) -> str:
        return self._setup.addresses[self._setup.index]

    @cached_property
    def _channel(self) -> grpc.aio.Channel:
        return grpc.aio.insecure_channel(self._leader_address)

    @cached_property
    def _blocking_client(self) -> blocking.RaftServiceClient:
        return blocking.create_client(self._setup.addresses)


async def run_worker(setup: Setup) -> None:
    machine = sys.argv[-2]
    module = import_module(f"benchmarks.breadth.{_MODULES.get(machine, 'plain')}")
    context: AbstractAsyncContextManager[object] = nullcontext()
    if setup.directory:
        context = create_node(setup, module.MACHINES[machine](setup.directory))
    elif setup.addresses:
        context = create_client(setup.addresses)
    async with context as target:
        worker = Worker(setup, module, target)
        commands: list[Handler] = [cpu, worker.state, worker.catch_up, worker.run]
        await serve_commands({command.__name__: command for command in commands})


if __name__ == "__main__":
    run_process(run_worker)
