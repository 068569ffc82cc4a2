"""Child processes return results and errors, and exit when their parent exits."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
from pathlib import Path

import pytest

from examples.support.children import Child, ChildFailed, Children, free_ports
from tests.support.programs import program, wait_for_exit

pytestmark = [pytest.mark.slow, pytest.mark.real]

CHILD = "tests.examples.echo_child"


async def test_concurrent_calls_receive_their_own_results(tmp_path: Path) -> None:
    async with Children() as children:
        child = await children.spawn(CHILD, log=tmp_path / "log")
        texts = [f"{n} é \n" * n for n in range(50)]
        assert await asyncio.gather(*(child.call("echo", text) for text in texts)) == texts
        assert await child.quit() == 0
        assert (tmp_path / "log").read_bytes() == b""


async def test_an_error_contains_its_outcome(tmp_path: Path) -> None:
    async with Children() as children:
        child = await children.spawn(CHILD, log=tmp_path / "log")
        with pytest.raises(ChildFailed, match="NoLeader: no leader") as rejected:
            await child.call("reject")
        assert (rejected.value.rejected, rejected.value.outcome_unknown) == (True, False)
        with pytest.raises(ChildFailed, match="DeadlineExceeded: too late") as timed_out:
            await child.call("time_out")
        assert (timed_out.value.rejected, timed_out.value.outcome_unknown) == (False, True)
        assert await child.call("echo", "still here") == "still here"


async def test_a_call_fails_if_the_child_exits(tmp_path: Path) -> None:
    """The outcome is unknown, after SIGKILL and after an unhandled exception."""
    async with Children() as children:
        killed = await children.spawn(CHILD, log=tmp_path / "killed")
        waiting = asyncio.create_task(killed.call("wait"))
        assert await killed.call("echo", "ready") == "ready"
        await killed.kill()
        with pytest.raises(ChildFailed, match="has exited") as exited:
            await waiting
        assert exited.value.outcome_unknown
        with pytest.raises(ChildFailed, match="has exited"):
            await killed.call("echo", "too late")

        broken = await children.spawn(CHILD, log=tmp_path / "broken")
        with pytest.raises(ChildFailed, match="has exited"):
            await broken.call("fail")
        assert "ZeroDivisionError: a bug" in (tmp_path / "broken").read_text()


async def test_unread_commands_of_a_killed_child_are_not_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The pipe then fails with BrokenPipeError. Early releases of Python 3.11 log that error."""
    child = await Child.execute("sleep", "60", log=tmp_path / "log")
    with pytest.raises(ChildFailed):
        await child.call("echo", "more than a pipe holds" * 100_000, timeout=0)
    await child.kill()
    del child
    await asyncio.sleep(0)  # the loop drops its last references to the pipe
    gc.collect()
    assert not caplog.records


async def test_a_call_has_a_deadline_and_quit_kills_a_blocked_child(tmp_path: Path) -> None:
    async with Children() as children:
        child = await children.spawn(CHILD, log=tmp_path / "log")
        with pytest.raises(ChildFailed, match="wait took more than"):
            await child.call("wait", timeout=0.05)
        assert await child.quit(timeout=0.2) == -signal.SIGKILL


async def test_leaving_the_context_kills_all_children(tmp_path: Path) -> None:
    children: list[Child] = []
    with pytest.raises(ZeroDivisionError):  # noqa: PT012  # the error must pass through `Children`
        async with Children() as group:
            children += [await group.spawn(CHILD, log=tmp_path / "log") for _ in range(2)]
            raise ZeroDivisionError
    for child in children:
        with pytest.raises(ProcessLookupError):
            os.kill(child.pid, 0)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
async def test_the_child_exits_when_its_parent_exits(
    tmp_path: Path, number: signal.Signals
) -> None:
    async with program("-m", "tests.examples.parent", str(tmp_path / "log")) as parent:
        assert parent.stdout is not None
        child = int(await parent.stdout.readline())
        os.kill(child, 0)
        parent.send_signal(number)
        await parent.communicate()
        await wait_for_exit([child], timeout=10.0)


def test_free_ports_are_different() -> None:
    assert len(set(free_ports(20))) == 20
