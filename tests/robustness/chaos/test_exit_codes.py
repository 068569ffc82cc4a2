"""The chaos test checks how the process of a node ended, and detects unexpected exits."""

from __future__ import annotations

import random
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import pytest

from examples.support.children import EXIT_ORPHANED, Child, ChildFailed, Children
from raftify.errors import (
    DeadlineExceeded,
    InvariantViolation,
    JoinRejected,
    NodeRemoved,
    PeerUnreachable,
    StateMachineError,
    StorageCorrupted,
    StorageFull,
)
from tests.robustness.chaos.cluster import Cluster, Machine, NotRecovered
from tests.robustness.chaos.context import RunContext
from tests.robustness.chaos.exit_codes import (
    DISK_FAILED,
    INTERNAL_ERROR,
    NOT_JOINED,
    NotJoined,
    exit_code,
)
from tests.robustness.chaos.volumes import Directory
from tests.robustness.chaos.workload import Workload
from tests.support.network.proxy import ProxyNetwork

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("error", [StorageFull(), StorageCorrupted(), NodeRemoved()])
def test_exit_code_of_disk_errors_and_removals(error: Exception) -> None:
    assert exit_code(error) == DISK_FAILED


@pytest.mark.parametrize(
    "error", [InvariantViolation(), StateMachineError("x"), DeadlineExceeded(), KeyError("a bug")]
)
def test_exit_code_of_other_errors(error: Exception) -> None:
    assert exit_code(error) == INTERNAL_ERROR
    assert INTERNAL_ERROR not in (0, DISK_FAILED, EXIT_ORPHANED, NOT_JOINED)


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        (PeerUnreachable(), NOT_JOINED),
        (DeadlineExceeded(), NOT_JOINED),
        (JoinRejected(), NOT_JOINED),
        (InvariantViolation(), INTERNAL_ERROR),
        (StorageCorrupted(), INTERNAL_ERROR),
        (KeyError("a bug"), INTERNAL_ERROR),
    ],
)
def test_exit_code_of_a_failed_join(reason: Exception, code: int) -> None:
    error = NotJoined("not added")
    error.__cause__ = reason
    assert exit_code(error) == code


class ExitedChild:
    """A child process that has exited with `code`."""

    running = False
    log = Path("m1.txt")

    def __init__(self, code: int) -> None:
        self._code = code

    async def gone(self) -> None:
        pass

    async def call(self, command: str, *_arguments: object, timeout: float = 0) -> Any:
        raise ChildFailed("ChildGone", "has ended", rejected=False, outcome_unknown=True)

    async def kill(self) -> None:
        pass

    async def quit(self) -> int:
        return self._code


def context_with(code: int, directory: Path) -> tuple[RunContext, Machine]:
    """Return a context with one machine, whose node has exited with `code`."""
    machine = Machine("m1", "127.0.0.1:1", Directory(directory), cast("Child", ExitedChild(code)))
    cluster = Cluster(ProxyNetwork(), Directory, directory, Children(), {"m1": machine})
    source = random.Random(1)
    return RunContext(cluster, cast("Workload", None), source), machine


@pytest.mark.parametrize("code", [0, INTERNAL_ERROR, -signal.SIGBUS, -signal.SIGKILL])
async def test_disk_error_requires_its_exit_code(code: int, tmp_path: Path) -> None:
    context, machine = context_with(code, tmp_path)
    with pytest.raises(NotRecovered, match=f"m1 exited with code {code} instead of {DISK_FAILED}"):
        await context.wait_for_disk_error(machine, 1)
    context, machine = context_with(DISK_FAILED, tmp_path)
    assert await context.wait_for_disk_error(machine, 1)
    assert machine.child is None


@pytest.mark.parametrize("code", [DISK_FAILED, INTERNAL_ERROR, -signal.SIGSEGV, -signal.SIGKILL])
async def test_normal_stop_requires_exit_code_0(code: int, tmp_path: Path) -> None:
    context, machine = context_with(code, tmp_path)
    with pytest.raises(NotRecovered, match=f"m1 exited with code {code} instead of 0"):
        await context.cluster.end(machine)
    context, machine = context_with(0, tmp_path)
    await context.cluster.end(machine)
    assert machine.child is None


@pytest.mark.parametrize("code", [0, DISK_FAILED, INTERNAL_ERROR, -signal.SIGSEGV])
async def test_exit_before_a_kill_is_detected(code: int, tmp_path: Path) -> None:
    context, machine = context_with(code, tmp_path)
    with pytest.raises(NotRecovered, match=f"m1 exited with code {code} instead of -9"):
        await context.cluster.kill(machine)
    context, machine = context_with(-signal.SIGKILL, tmp_path)
    await context.cluster.kill(machine)
    assert machine.child is None


class FakeChildren(Children):
    """All spawned processes have already exited with `code`."""

    def __init__(self, code: int) -> None:
        super().__init__()
        self._code = code

    async def spawn(
        self, module: str, *arguments: str, log: Path, under: Sequence[str] = ()
    ) -> Child:
        return cast("Child", ExitedChild(self._code))


@pytest.mark.parametrize("code", [0, DISK_FAILED, INTERNAL_ERROR, EXIT_ORPHANED, -signal.SIGSEGV])
async def test_joining_node_may_exit_only_after_a_failed_join(code: int, tmp_path: Path) -> None:
    context, machine = context_with(code, tmp_path)
    context.cluster.children = FakeChildren(code)
    with pytest.raises(NotRecovered, match=f"m1 exited with code {code} instead of {NOT_JOINED}"):
        await context.cluster.try_to_join(machine)
    with pytest.raises(NotRecovered, match=f"m1 exited with code {code} instead of -9"):
        await context.cluster.start_and_kill(machine, 0)
    context.cluster.children = FakeChildren(NOT_JOINED)
    assert not await context.cluster.try_to_join(machine)
