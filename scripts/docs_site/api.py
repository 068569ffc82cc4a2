"""Writes the API reference: a page for each module, with all its public names."""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from enum import Enum
from functools import cached_property
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType

from raftify import errors
from scripts.docs_site.tasks import GROUPED_CLASSES, by_task

#: A program gets the objects of these classes from a call, so their constructors are private.
_PRIVATE_CONSTRUCTORS = {
    "Raft", "NodeAdmin", "ClientAdmin", "LeaderTask", "Wait", "Watch", "LmdbStorage",
    "KeyValueStorage", "LogReader", "Call", "RunContext", "SimulatedCluster", "SimulatedNetwork",
    "SimulatedNode",
}  # fmt: skip
#: The places in which the overview's names are searched.
_OWNERS = (
    "raftify.Raft.",
    "raftify.",
    "raftify.monitoring.",
    "raftify.testing.",
    "raftify.sqlalchemy.",
    "",
)


class Reference:
    """Writes pages with autodoc directives to `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        #: An object that several modules export is described in the first one.
        self._homes: dict[tuple[str, int], str] = {}

    def add(self, name: str) -> Path:
        """Write the pages of the module `name`, and return its first page."""
        module = import_module(name)
        # These modules are too large for one page. Each of their names has its own.
        is_large = name in ("raftify", "raftify.blocking")
        summary = details = ""
        for member in _public_names(module):
            value = getattr(module, member)
            if getattr(errors, member, None) is value:
                home = errors.__name__
            else:
                home = self._homes.setdefault((member, id(value)), name)
            summary += f"   ~{home}.{member}\n"
            if home == name and is_large:
                self._write(f"{name}.{member}", _directive(module, member))
            elif home == name:
                details += _directive(module, member)
        text = f".. automodule:: {name}\n\n.. currentmodule:: None\n\n"
        text += f".. autosummary::\n   :signatures: none\n\n{summary}{details}"
        return self._write(name, text)

    def _write(self, page: str, text: str) -> Path:
        self._directory.mkdir(exist_ok=True)
        path = self._directory / f"{page}.rst"
        path.write_text(f":orphan:\n\n{page}\n{'=' * len(page)}\n\n{text}", encoding="utf-8")
        return path


def link_names(page: str) -> str:
    """Return the overview of the API with a link for each name in its table of tasks.

    Raises:
        LookupError: a name is not public.
    """
    start, end = page.index("| Task |"), page.index("## Modules")
    return page[:start] + re.sub(r"`([\w.]+)`", _reference_to, page[start:end]) + page[end:]


def _reference_to(code: re.Match[str]) -> str:
    name = code[1]
    if name.startswith("admin."):
        candidates = [f"raftify.api.{kind}{name[5:]}" for kind in ("NodeAdmin", "ClientAdmin")]
    else:
        candidates = [f"{owner}{name}" for owner in _OWNERS]
    for candidate in candidates:
        with suppress(AttributeError, ImportError):
            if inspect.ismodule(resolve_name(candidate)) == name.startswith("raftify"):
                return f"{{py:obj}}`{name} <{candidate}>`"
    raise LookupError(f"docs/reference/api.md names `{name}`, which is not public")


def _public_names(module: ModuleType) -> list[str]:
    return getattr(module, "__all__", None) or [
        name
        for name, value in inspect.getmembers(module)
        if not name.startswith("_") and inspect.getmodule(value) is module
    ]


def _directive(module: ModuleType, name: str) -> str:
    value = getattr(module, name)
    if inspect.isfunction(value):
        text = f"autofunction:: {name}"
    elif not inspect.isclass(value):
        # The `repr` of a module has a path on the machine of the build.
        text = f"autodata:: {name}" + ("" if isinstance(value, int) else "\n   :no-value:")
    elif issubclass(value, BaseException):
        text = f"autoexception:: {name}\n   :members:\n   :show-inheritance:"
    else:
        text = f"autoclass:: {name}{'()' if _hides_constructor(value) else ''}\n"
        text += _members_by_task(value) if name in GROUPED_CLASSES else _all_members(value)
    return f"\n.. currentmodule:: {module.__name__}\n\n.. {text}\n"


def _hides_constructor(kind: type) -> bool:
    """Return True if the constructor is private, or if its signature tells the reader nothing."""
    if kind.__name__ in _PRIVATE_CONSTRUCTORS or issubclass(kind, Enum):
        return True
    return list(inspect.signature(kind).parameters) == ["args", "kwargs"]


def _all_members(kind: type) -> str:
    foreign = [c.__name__ for c in kind.__mro__ if not c.__module__.startswith("raftify")]
    return f"   :members:\n   :undoc-members:\n   :inherited-members: {', '.join(foreign)}"


def _members_by_task(kind: type) -> str:
    text = ""
    for task, names in by_task([name for name in dir(kind) if not name.startswith("_")]).items():
        text += f"\n{task}\n{'-' * len(task)}\n"
        for name in names:
            is_property = isinstance(getattr(kind, name), property | cached_property)
            text += f"\n.. auto{'property' if is_property else 'method'}:: {kind.__name__}.{name}\n"
    return text
