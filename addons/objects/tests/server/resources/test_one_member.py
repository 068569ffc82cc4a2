"""The memory, the processes and the descriptors of a member in a small container."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import pytest_asyncio

from addons.objects.tests.server import member as member_program
from addons.objects.tests.server.resources.harms import IN_CONTAINER, LIMIT, Harm, Harms
from raftify import QueryFailed
from raftify_objects import Client, CommandFailed
from tests.support.ports import free_address
from tests.support.process_tree import (
    TIMEOUT,
    descendants,
    eventually,
    is_alive,
    pid_in,
    private_descriptors,
    used_bytes,
)
from tests.support.programs import needs_proc, program, read_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    needs_proc,
    pytest.mark.asyncio(loop_scope="module"),
]

BUDGET_MIB = (LIMIT // 2) >> 20
#: It has a child, and a process whose parent has ended.
PROGRAM = "(sleep 100 &); sleep 100; true"


class Running(NamedTuple):
    pid: int
    client: Client[Harms]

    async def start_programs(self, path: Path) -> tuple[asyncio.Future[int], list[int]]:
        """Return a call of a command that waits, and the ids of its process and its programs."""
        call = asyncio.ensure_future(self.client.call(Harms.harm, Harm(str(path), 0, PROGRAM)))
        child = await pid_in(path)

        def group() -> list[int]:
            return [pid for pid in descendants(self.pid) if group_of(pid) == child]

        await eventually(lambda: [name_of(pid) for pid in group()].count("sleep") >= 2)
        return call, group()


def group_of(pid: int) -> int:
    try:
        return os.getpgid(pid)
    except ProcessLookupError:
        return 0


def name_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


@asynccontextmanager
async def run_member(directory: Path) -> AsyncIterator[Running]:
    address = free_address()
    arguments = (f"{Harms.__module__}:Harms", address, address, str(directory), "child")
    async with program(
        "-m", member_program.__name__, *arguments, stderr=None, **{IN_CONTAINER: "1"}
    ) as process:
        await read_until(process, "\n")
        async with Client(Harms, cluster=address) as client:
            await client.with_options(timeout=TIMEOUT).call(Harms.open, "fixed", 7)
            yield Running(process.pid, client.with_options(timeout=TIMEOUT))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def member(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Running]:
    """At the end, the member stops, and no process may remain."""
    async with run_member(tmp_path_factory.mktemp("member")) as member:
        yield member
        file = tmp_path_factory.mktemp("stop") / "command"
        call, _ = await member.start_programs(file)
        call.cancel()
        pids = descendants(member.pid)
        os.kill(member.pid, signal.SIGTERM)
        await eventually(lambda: not is_alive(member.pid))
        assert [pid for pid in pids if name_of(pid)] == []


async def test_a_command_can_use_most_of_the_budget_and_fails_alone_beyond_it(
    member: Running, tmp_path: Path
) -> None:
    (tmp_path / "end").touch()
    name = str(tmp_path / "command")
    count = await member.client.call(Harms.harm, Harm(name, BUDGET_MIB * 3 // 4))
    with pytest.raises(CommandFailed, match="MemoryError"):
        await member.client.call(Harms.allocate, LIMIT)
    (tmp_path / "end").unlink()
    with pytest.raises(CommandFailed, match=rf"too much memory.* of {BUDGET_MIB} MiB"):
        await member.client.call(Harms.harm, Harm(name, BUDGET_MIB + 20))
    (tmp_path / "end").touch()
    assert await member.client.call(Harms.harm, Harm(name)) == count + 1


async def test_a_query_fails_alone_beyond_the_budget(member: Running, tmp_path: Path) -> None:
    counts = await member.client.read(Harms.counts)
    with pytest.raises(QueryFailed, match="MemoryError"):
        await member.client.read(Harms.allocate_in_query, LIMIT)
    with pytest.raises(QueryFailed, match="too much memory"):
        await member.client.read(
            Harms.harm_in_query, Harm(str(tmp_path / "query"), BUDGET_MIB + 20)
        )
    assert await member.client.read(Harms.counts) == counts
    assert "Harms.harm_in_query" in str((await member.client.raft.metrics()).problems)


async def test_an_effect_fails_alone_beyond_the_budget(member: Running, tmp_path: Path) -> None:
    async def outcome_of(harm: Harm) -> str:
        await member.client.call(Harms.schedule_once, harm)
        async with asyncio.timeout(TIMEOUT):
            while not (outcome := await member.client.read(Harms.last_outcome)):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return outcome

    name = str(tmp_path / "effect")
    processes = await member.client.call(Harms.processes)
    assert "too much memory" in await outcome_of(Harm(name, BUDGET_MIB + 20))
    assert "the effect harm_once" in str((await member.client.raft.metrics()).problems)
    (tmp_path / "end").touch()
    assert await outcome_of(Harm(name)) == "done"
    assert await member.client.call(Harms.processes) == processes


async def test_the_memory_of_a_program_counts_for_its_child(
    member: Running, tmp_path: Path
) -> None:
    # A process counts only beyond the size of the child's import.
    code = f"import time; memory = b'x' * ({BUDGET_MIB + 70} << 20); time.sleep(100)"
    harm = Harm(str(tmp_path / "command"), 0, f'"{sys.executable}" -S -c "{code}"; true')
    with pytest.raises(CommandFailed, match="too much memory"):
        await member.client.call(Harms.harm, harm)


@pytest.mark.release
async def test_greedy_children_together_stay_below_the_limit_and_spare_the_command(
    member: Running, tmp_path: Path
) -> None:
    """Each of them alone would fit. The command is larger than each of them can become."""
    client = member.client
    _, effects = await client.read(Harms.counts)
    greedy = BUDGET_MIB * 3 // 4
    await client.call(Harms.schedule, Harm(str(tmp_path / "effect")))
    effect = await pid_in(tmp_path / "effect")
    harm = Harm(str(tmp_path / "command"), BUDGET_MIB * 5 // 8)
    command = asyncio.ensure_future(client.call(Harms.harm, harm))
    child = await pid_in(tmp_path / "command")
    harms = [Harm(str(tmp_path / f"query{i}"), greedy) for i in range(4)]
    reads = (client.read(Harms.harm_in_query, harm) for harm in harms)
    queries = asyncio.gather(*reads, return_exceptions=True)
    peak = 0
    while not queries.done():
        peak = max(peak, used_bytes(member.pid))
        await asyncio.wait([queries], timeout=0.005)
    assert BUDGET_MIB << 19 < peak < LIMIT
    for error in queries.result():
        assert isinstance(error, QueryFailed)
        assert "too much memory" in str(error)
    assert is_alive(effect)
    assert os.getpriority(os.PRIO_PROCESS, effect) > os.getpriority(os.PRIO_PROCESS, child)
    (tmp_path / "end").touch()
    await command
    async with asyncio.timeout(TIMEOUT):
        while (await client.read(Harms.counts))[1] == effects:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.02)


async def test_crashes_leave_no_process_and_no_descriptor(member: Running, tmp_path: Path) -> None:
    async def crash() -> None:
        harm = Harm(str(tmp_path / "crash"), 0, PROGRAM, crashes=True)
        with pytest.raises(CommandFailed, match="exit code 3"):
            await member.client.call(Harms.harm, harm)
        with pytest.raises(QueryFailed, match="exit code 3"):
            await member.client.read(Harms.harm_in_query, harm)

    def counts() -> list[int]:
        return [len(descendants(member.pid)), private_descriptors(member.pid)]

    await member.client.read(Harms.counts)
    before = counts()
    for _ in range(4):
        await crash()
    await eventually(lambda: all(new <= old for new, old in zip(counts(), before, strict=True)))
    assert "Harms.harm " in str((await member.client.raft.metrics()).problems)


async def test_a_killed_member_leaves_no_process(tmp_path: Path) -> None:
    async with run_member(tmp_path / "data") as member:
        call, _ = await member.start_programs(tmp_path / "command")
        call.cancel()
        pids = descendants(member.pid)
        os.kill(member.pid, signal.SIGKILL)
        await eventually(lambda: not any(map(is_alive, pids)))
