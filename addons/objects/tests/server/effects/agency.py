"""Starts the jobs of `errands.py`, and observes them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from addons.objects.tests.server.errands import Errands
from raftify_objects import Node
from raftify_objects.problems import ObjectsProblem
from raftify_objects.store.jobs import JobRecord, Jobs


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - other processes
            await asyncio.sleep(0.02)


def exists(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def count_descriptors() -> int:
    return len([*Path("/proc/self/fd").iterdir()])


class Agency:
    """Starts jobs on a node. Each job has a file with the processes of its runs."""

    def __init__(self, node: Node[Errands], directory: Path) -> None:
        self.node = node
        self._directory = directory
        self.logs: list[Path] = []

    async def start(self, function: Any, *actions: str) -> list[Path]:
        """Schedule one job for each action, in one command."""
        logs = [self._directory / str(len(self.logs) + n) for n in range(len(actions))]
        self.logs += logs
        jobs = [
            (function.name, action, str(log)) for action, log in zip(actions, logs, strict=True)
        ]
        await self.node.call(Errands.start, jobs)
        return logs

    async def outcome(self, log: Path) -> str:
        await until(lambda: self.job(log) is None)
        return await self.node.read(Errands.outcome, str(log))

    async def run(self, function: Any, action: str = "") -> str:
        return await self.outcome(*await self.start(function, action))

    def job(self, log: Path) -> JobRecord | None:
        reader = self.node.raft.state_machine().reader()
        try:
            return Jobs(reader).get(str(log))
        finally:
            reader.close()

    def attempts(self, log: Path) -> int:
        job = self.job(log)
        assert job is not None
        return job.attempts

    async def job_when(self, log: Path, condition: Callable[[JobRecord], object]) -> JobRecord:
        await until(lambda: (job := self.job(log)) is not None and condition(job))
        job = self.job(log)
        assert job is not None
        return job

    def problem(self, function: Any) -> str:
        problems = self.node.raft.state_machine().problems
        key = ObjectsProblem.FAILING_CODE, function.name, True
        return "".join(p.text for p in problems if (p.kind, p.name, p.is_warning) == key)

    @property
    def scheduler(self) -> Any:
        assert self.node._service is not None
        return self.node._service._pipeline.scheduler
