"""The code that a child process gets, and the end of the processes."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from raftify import ConfigError, State
from raftify.concurrency.processes.subprocesses import class_reference, load_class
from raftify.objects.server.code import load_same_class, shapes_of
from raftify.objects.state.definition import definition_of
from tests.objects.server import hazards
from tests.objects.server.hazards import Hazards
from tests.objects.server.single import single
from tests.support.ports import free_address
from tests.support.programs import needs_proc, program, read_until, wait_for_exit
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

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


def test_no_main_guard_of_a_script_is_true(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (script := tmp_path / "__main__.py").write_text(
        "IS_MAIN = '__main__' == __name__\n"
        "if __name__ == '__main__':\n"
        "    raise AssertionError\n"
        "else:\n"
        "    Base = object\n"
        "if __name__.endswith('__main__'): raise AssertionError\n"
        "try:\n"
        "    if __name__.endswith('__main__'): raise AssertionError\n"
        "except ImportError: pass\n"
        "if __name__ == '__main__' and not __package__: raise AssertionError\n"
        "else: steps = [1]\n"
        "if not __name__ == '__main__': steps.append(2)\n"
        "if __name__ != '__main__' and int.__name__ == 'int': steps.append(3)\n"
        "assert steps == [1, 2, 3] and '__main__' not in __name__\n"
        "match __name__:\n"
        "    case '__main__': raise AssertionError\n"
        "class Hazards(Base):\n"
        "    if IS_MAIN or __name__ in ('__main__', '__mp_main__'):\n"
        "        raise AssertionError\n"
        "if __name__ == '__main__': pass\n"
    )
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    loaded = load_class({**class_reference(Hazards), "module": "__main__", "file": str(script)})
    assert loaded.__module__ == "__main__"


@pytest.mark.parametrize(
    ("start", "message"),
    [
        ("", "put the program under `if __name__"),
        ("if globals()['__name__'] == '__main__': ", "line 2 can be true there"),
        ("IS_MAIN = globals().get('__name__') == '__main__'\nif IS_MAIN: ", "line 2 can be true"),
        ("if C.__module__ == '__main__': ", "line 2 can be true there"),
        ("if C:\n if C.__module__ == '__main__': ", "line 3 can be true there"),
    ],
)
def test_a_script_without_a_usual_main_guard_is_not_run_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: str, message: str
) -> None:
    end = "if __name__ == '__main__': pass" if start else ""
    script = tmp_path / "script.py"
    script.write_text(f"class C: pass\n{start}raise AssertionError('the program runs')\n{end}")
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    with pytest.raises(ConfigError, match=message):
        load_class({**class_reference(Hazards), "module": "__main__", "file": str(script)})


@pytest.mark.slow
async def test_a_restart_ends_a_frozen_thread_and_a_child_ends_with_its_member(
    tmp_path: Path,
) -> None:
    """The class is in `__main__`. The current directory has a module that no process may import."""
    (tmp_path / "socket.py").write_text("raise SystemExit('imported from the current directory')")
    address = free_address()
    for count, runner in enumerate(("thread", "child"), 1):
        async with program(hazards.__file__, address, "data", runner, cwd=tmp_path) as member:
            assert f"count {count}\n" in await read_until(member, "frozen ")
            pid, parent = map(int, (await read_until(member, "\n")).split())
            assert member.pid == (pid if runner == "thread" else parent)
            member.kill()
            await wait_for_exit([pid], timeout=10)
