"""Writes the API reference: a page for each module, with all its public names."""

from __future__ import annotations

import inspect
from importlib import import_module
from pathlib import Path
from types import ModuleType


class Reference:
    """Writes pages with autodoc directives to `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        #: An object that several modules export is described in the first one.
        self._homes: dict[tuple[str, int], str] = {}

    def add(self, name: str) -> Path:
        """Write the pages of the module `name`, and return its first page."""
        module = import_module(name)
        package = name.partition(".")[0]
        # These modules are too large for one page. Each of their names has its own.
        is_large = name in (package, f"{package}.blocking")
        summary = details = ""
        for member in _public_names(module):
            value = getattr(module, member)
            home = _errors_module(package, member, value) or self._homes.setdefault(
                (member, id(value)), name
            )
            summary += f"   ~{home}.{member}\n"
            if home == name and is_large:
                # `Context` and `context` are the same file name on some systems.
                page = f"{name}.{member}" + ("-function" if member.islower() else "")
                self._write(page, f"{name}.{member}", _directive(module, member))
            elif home == name:
                details += _directive(module, member)
        text = f".. automodule:: {name}\n\n.. currentmodule:: None\n\n"
        text += f".. autosummary::\n   :signatures: none\n\n{summary}{details}"
        return self._write(name, name, text)

    def _write(self, page: str, title: str, text: str) -> Path:
        self._directory.mkdir(exist_ok=True)
        path = self._directory / f"{page}.rst"
        path.write_text(f":orphan:\n\n{title}\n{'=' * len(title)}\n\n{text}", encoding="utf-8")
        return path


def _errors_module(package: str, name: str, value: object) -> str | None:
    """Return the module that describes `value` if it is an exception. The framework comes first."""
    modules = "raftify.errors", f"{package}.errors"
    return next((m for m in modules if getattr(import_module(m), name, None) is value), None)


def _public_names(module: ModuleType) -> list[str]:
    return getattr(module, "__all__", None) or [
        name
        for name, value in inspect.getmembers(module)
        if not name.startswith("_") and inspect.getmodule(value) is module
    ]


def _directive(module: ModuleType, name: str) -> str:
    value = getattr(module, name)
    if not inspect.isclass(value):
        text = f"{'autofunction' if inspect.isfunction(value) else 'autodata'}:: {name}"
    elif issubclass(value, BaseException):
        text = f"autoexception:: {name}\n   :members:\n   :show-inheritance:"
    else:
        foreign = [c.__name__ for c in value.__mro__ if not c.__module__.startswith("raftify")]
        text = f"autoclass:: {name}\n   :members:\n   :undoc-members:\n"
        text += f"   :inherited-members: {', '.join(foreign)}"
    return f"\n.. currentmodule:: {module.__name__}\n\n.. {text}\n"
