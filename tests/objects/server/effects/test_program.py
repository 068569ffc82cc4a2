"""Effects that use the objects of the member's program, or that the template does not import."""

from __future__ import annotations

import importlib
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from raftify import ConfigError
from raftify.concurrency.processes.subprocesses import subprocess_environment
from raftify.objects.server.code import (
    ClassCode,
    EffectCode,
    check_effects,
    code_of_effect,
    import_effect,
)
from raftify.objects.state.definition import Definition, definition_of
from raftify.objects.state.jobs.effects import EFFECTS
from tests.support.ports import free_address

MODULE = """
import asyncio, dataclasses, functools, http.client, logging, queue, types
from raftify import Client, Node, State, blocking, command, context, effect

@dataclasses.dataclass
class Letter:
    def sender(self): return SENDER

SENDER = "ann"
PLACE = dict(address="a:1", cluster="a:1", data_dir="unused")

class Post(State):
    @command
    def run(self) -> None:
        {command}

{definitions}

@effect
def send(letter: Letter) -> None:
    {body}
"""
#: Has the classes and the attributes of Starlette and FastAPI.
APPLICATION = """
class AppState:
    __module__ = "starlette.datastructures"
    def __init__(self): vars(self)["_state"] = {}
    def __setattr__(self, name, value): self._state[name] = value
class App:
    __module__ = "fastapi.applications"
app = App()
app.state = AppState()
"""
CLIENT = "http.client.HTTPConnection('a')"
OTHER = "@effect\ndef other() -> None:\n "

#: The definitions in the module, the body of the effect, and what `main` or a lifespan does.
HARMLESS = {
    "client": (f"HTTP = {CLIENT}", "HTTP.request('GET', '/')", "HTTP.timeout = 1"),
    "cached client": (f"@functools.cache\ndef api(): return {CLIENT}", "api().close()", "api()"),
    "late client": (
        f"API = None\ndef api():\n global API\n API = API or {CLIENT}",
        "api()",
        "api()",
    ),
    "late client without None": (
        f"def api():\n global API\n API = {CLIENT}",
        "api(), API",
        "api()",
    ),
    "client from `child_setup`": (
        f"POOL = None\ndef setup():\n global POOL\n POOL = {CLIENT}",
        "POOL.execute()",
        "setup()",
    ),
    "cache": ("SEEN = set()", "1 in SEEN or SEEN.add(1)", "SEEN.add(2)"),
    "lazy proxy": (
        "class Proxy:\n __module__ = 'celery'\n __dict__ = property(lambda _: 1 / 0)\nP = Proxy()",
        "P.send()",
        "",
    ),
    "queue as a pool": ("FREE = queue.Queue()", "FREE.put(FREE.get())", ""),
    "queue that `child_setup` reads": (
        "SENT = queue.Queue()\ndef work(): SENT.get()\ndef setup(): print(work)",
        "SENT.put(1)",
        "",
    ),
    "client of the cluster": ("", "Client(Post, cluster='a:1').call(Post.run)", ""),
    "node of the program": ("node = Node(Post, **PLACE)", "pass", ""),
    "other state of the application": (
        APPLICATION + "app.state.url = 'a'",
        "app.state.url",
        f"app.state.pool = {CLIENT}",
    ),
    "client of two effects": (f"HTTP = {CLIENT}\n{OTHER}HTTP.timeout = 1", "HTTP.close()", ""),
}
#: The same, and a part of the error.
REFUSED = {
    "setting": ("URL = ''", "print(URL)", "URL = 'a'", "reads post.URL"),
    "pool": ("POOL = None", "POOL.execute()", f"POOL = {CLIENT}", "reads post.POOL.execute"),
    "pool with `insert`": ("DB = None", "DB.insert()", f"DB = {CLIENT}", "reads post.DB.insert"),
    "new global": ("", "POOL.execute()", f"POOL = {CLIENT}", "reads post.POOL.execute"),
    "state of the application": (
        APPLICATION,
        "app.state.pool.execute()",
        f"app.state.pool = {CLIENT}",
        "reads post.app.state.pool",
    ),
    "method of an argument": ("", "letter.sender()", "SENDER = 'bob'", "reads post.SENDER"),
    "inner effect": (f"{OTHER}SENDER", "other()", "SENDER = 'bob'", "reads post.SENDER"),
    "node": ("node = Node(Post, **PLACE)", "node.call()", "", "has no node"),
    "blocking node": ("", "node.call()", "node = blocking.Node(Post, **PLACE)", "has no node"),
    "queue": ("SENT = queue.SimpleQueue()", "SENT.put(1)", "", "fills the queue post.SENT,"),
    "queue of asyncio": ("SENT = asyncio.Queue()", "SENT.put_nowait(1)", "", "fills the queue"),
    "value of another effect": (
        f"TOKEN = ''\n{OTHER}global TOKEN\n TOKEN = 'a'",
        "print(TOKEN)",
        "",
        "which the effect other changes",
    ),
}

Load = Callable[..., dict[str, Any]]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Return a function that imports the module again, like another process."""
    others = dict(EFFECTS)
    monkeypatch.syspath_prepend(tmp_path)

    def load(definitions: str = "", body: str = "pass", command: str = "pass") -> dict[str, Any]:
        EFFECTS.clear()
        module = ModuleType("post")
        module.__file__ = str(tmp_path / "post.py")
        monkeypatch.setitem(sys.modules, "post", module)
        source = MODULE.format(definitions=definitions, body=body, command=command)
        exec(compile(source, module.__file__, "exec", dont_inherit=True), vars(module))
        return vars(module)

    yield load
    EFFECTS.clear()
    EFFECTS.update(others)
    sys.modules.pop("letters", None)


def definition_in(names: dict[str, Any]) -> Definition:
    return definition_of(names["Post"])


def start(load: Load, definitions: str, body: str, main: str) -> None:
    exec(main, names := load(definitions, body))
    in_member = {"send": code_of_effect(definition_in(names), "send", names.get("setup"))}
    check_effects(definition_in(load(definitions, body)), in_member)


@pytest.mark.parametrize("case", HARMLESS)
def test_an_ordinary_effect_is_accepted(load: Load, case: str) -> None:
    start(load, *HARMLESS[case])


@pytest.mark.parametrize("case", REFUSED)
def test_an_object_of_the_program_is_refused(load: Load, case: str) -> None:
    definitions, body, main, text = REFUSED[case]
    with pytest.raises(ConfigError, match=f"the effect send .*{text}"):
        start(load, definitions, body, main)


#: The definitions, the body of the effect, and the global and the function in the warning.
CHANGES = {
    "list": ("SENT = []\ndef show(): return SENT.copy()", "SENT.append(1)", "SENT", "show"),
    "number": ("N = 0\ndef show(): return N", "global N; N += 1", "N", "show"),
    "through the module": (
        "import post as tasks\nN = 0\ndef show(): return tasks.N",
        "global N; N += 1",
        "N",
        "show",
    ),
    "method": ("D = {}\nclass View:\n def get(self): return D", "D[1] = 1", "D", "View.get"),
    "inner function": ("D = {}\ndef app(): return lambda: D", "D[1] = 1", "D", "app"),
    "only read": ("D = {}\ndef show(): return D", "print(D)", "", ""),
    "another global": ("D = {}\nE = {}\ndef show(): return E.D", "D[1] = 1", "", ""),
    "helper of the effect": ("D = {}\ndef show(): return D", "D[1] = show()", "", ""),
    "`child_setup`": ("D = {}\ndef setup(): D.clear()", "D[1] = 1", "", ""),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CHANGES)
def test_a_change_that_the_program_cannot_see_is_logged(
    load: Load, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    definitions, body, name, function = CHANGES[case]
    names = load(definitions, body, "context().schedule(None, send, Letter())")
    ClassCode(definition_in(names), names.get("setup")).warn_of_lost_change()
    warning = f"the effect send changes post.{name} in a child process, so post.{function}"
    found = [message.partition(" does not see")[0] for message in caplog.messages]
    assert found == ([warning] if name else [])


def test_an_effect_that_only_the_member_has_is_refused_if_it_cannot_work(load: Load) -> None:
    check_effects(definition_in(load()), {"remind": EffectCode("app.letters", {})})
    with pytest.raises(ConfigError, match="remind of __main__ does not exist"):
        check_effects(definition_in(load()), {"remind": EffectCode("__main__", {})})
    importing = definition_in(load(command="from app.letters import remind"))
    with pytest.raises(ConfigError, match="import it at the top level"):
        check_effects(importing, {"remind": EffectCode("app.letters", {})})


def test_a_child_imports_a_missing_effect_unless_its_file_has_changed(
    load: Load, tmp_path: Path
) -> None:
    load()
    source = "import raftify\n@raftify.effect\ndef remind() -> None: pass"
    (tmp_path / "letters.py").write_text(source)
    importlib.invalidate_caches()
    with pytest.raises(ConfigError, match=r"letters\.py has changed"):
        import_effect("remind", "letters", time.time() - 60)
    del EFFECTS["remind"], sys.modules["letters"]
    import_effect("remind", "letters", time.time() + 60)
    assert "remind" in EFFECTS
    with pytest.raises(ConfigError, match="does not define the effect other"):
        import_effect("other", "letters", time.time() + 60)


SCRIPT = """
import socket, sys, time
from raftify import Config, EffectFailure, State, blocking, command, context, effect

CONNECTION = socket.create_connection(("127.0.0.1", int(sys.argv[1])))

@effect(attempts=1)
def send() -> None:
    CONNECTION.sendall(b"request")

class Post(State):
    error: str = ""

    @command
    def run(self) -> None:
        context().schedule(None, send).then(Post.done)

    @command
    def done(self, outcome: EffectFailure | None) -> None:
        self.error = outcome.error if outcome else "none"

if __name__ == "__main__":
    place = dict(address=sys.argv[2], cluster=sys.argv[2], data_dir="data")
    with blocking.Node(Post, **place, config=Config(tick_interval=0.01), subprocess=True) as node:
        node.call(Post.run)
        while not (error := node.read(lambda post: post.error)):
            time.sleep(0.02)
        print(error)
"""


@pytest.mark.real
@pytest.mark.slow
def test_a_child_does_not_share_a_connection_from_the_import(tmp_path: Path) -> None:
    (tmp_path / "post.py").write_text(SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as server:
        command = [sys.executable, "post.py", str(server.getsockname()[1]), free_address()]
        output = subprocess.check_output(
            command, cwd=tmp_path, env=subprocess_environment(), text=True, timeout=60
        )
    assert output.startswith("BrokenPipeError")
    assert "open it in a function with `functools.cache`" in output
