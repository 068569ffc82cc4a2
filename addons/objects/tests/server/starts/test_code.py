"""The code that a child process gets, and the end of the processes."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.server import hazards
from addons.objects.tests.server.hazards import Hazards
from addons.objects.tests.server.single import single
from raftify import ConfigError
from raftify.concurrency.subprocesses import class_reference
from raftify_objects import State
from raftify_objects.server.code import load_same_class, shapes_of
from raftify_objects.state.definition import definition_of
from tests.support.ports import free_address
from tests.support.programs import needs_proc, program, read_until, wait_for_exit

pytestmark = [pytest.mark.real, needs_proc]

SOURCE = Path(hazards.__file__).read_text()


def test_a_child_refuses_another_class() -> None:
    names: dict[str, Any] = {"__name__": hazards.__name__}
    exec(SOURCE.replace("count: int = 0", "count: float = 0"), names)
    shapes = shapes_of(definition_of(names["Hazards"]))
    with pytest.raises(ConfigError, match=r"shape.* differs"):
        load_same_class(class_reference(Hazards), shapes)


def test_a_local_class_is_refused(tmp_path: Path) -> None:
    class Local(State):
        count: int = 0

    with pytest.raises(ConfigError, match="define it at the top level of a module"):
        single(Local, tmp_path)


def test_a_class_of_the_main_script_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__file__", hazards.__file__, raising=False)
    with pytest.raises(ConfigError, match="main script"):
        class_reference(type("InScript", (), {"__module__": "__main__"}))


@pytest.mark.slow
async def test_a_restart_ends_a_frozen_thread_and_a_child_ends_with_its_member(
    tmp_path: Path,
) -> None:
    """The current directory has a module that no process may import."""
    (tmp_path / "socket.py").write_text("raise SystemExit('imported from the current directory')")
    address = free_address()
    for count, runner in enumerate(("thread", "child"), 1):
        async with program(hazards.__file__, address, "data", runner, cwd=tmp_path) as member:
            assert f"count {count}\n" in await read_until(member, "frozen ")
            pid, parent = map(int, (await read_until(member, "\n")).split())
            assert member.pid == (pid if runner == "thread" else parent)
            member.kill()
            await wait_for_exit([pid], timeout=10)
