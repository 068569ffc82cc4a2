"""Loads and applies the code faults for mutation tests.

Each `faults/*.toml` is a part, and has a list `fault`. An item has a `name`, an `origin` (a section
of the paper or thesis, a rule of raftify, or an issue of a system that had this bug), the `run`
and the `seed` that find it, a `file` of the package, and the texts `old` and `new`. An optional
list `also` has more edits. CI runs each of these seeds. A new fault begins with `seed = 1`.

A fault in `promises.toml` breaks a promise of the page "Guarantees". Instead of `origin`, `run` and
`seed`, it has the first words of its `promise`, and a list of `tests`. Each of them must find it.
A fault of another part can also have `tests`: instead of `run` and `seed`, as in `model.toml`, or
beside them, to record which test of `make test` finds it.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = Path("raftify")
#: The file of each part.
TABLES = {path.stem: path for path in sorted(ROOT.glob("scripts/mutation/faults/*.toml"))}


class InvalidFault(Exception):
    """A fault does not match the source, or its test could not be executed."""


@dataclass(frozen=True)
class Edit:
    """Replaces `old`, which `path` contains exactly once, with `new`. Paths start at the root."""

    path: Path
    old: str
    new: str

    def apply_to(self, source: str) -> str:
        """Return `source` with the edit applied.

        Raises:
            InvalidFault: `source` does not contain `old` exactly once, or the result is not Python.
        """
        count = source.count(self.old)
        if count != 1:
            raise InvalidFault(
                f"{self.path} contains the text to replace {count} times instead of once; "
                "adjust the fault to the source"
            )
        broken = source.replace(self.old, self.new)
        try:
            compile(broken, str(self.path), "exec")
        except SyntaxError as error:
            raise InvalidFault(f"{self.path}: the result is not valid Python: {error}") from error
        return broken


@dataclass(frozen=True)
class Fault:
    """An error that can be added to the source code.

    Args:
        origin: the source of the rule that it breaks, or the first words of the promise.
        part: the name of its table.
        run: the kind of fault run that must find it, as in `make sim`. Empty if only `tests` do.
        seed: the seed of that run which has found it.
        edits: applied together, in this order.
        tests: the names of the test functions that must find it.
    """

    name: str
    origin: str
    part: str
    run: str
    seed: int
    edits: tuple[Edit, ...]
    tests: tuple[str, ...] = ()

    @property
    def paths(self) -> list[Path]:
        return list(dict.fromkeys(edit.path for edit in self.edits))

    def modified_sources(self, folder: Path) -> dict[Path, str]:
        """Return the modified sources of `folder` by path. Changes no file.

        Raises:
            InvalidFault: the fault does not match the source.
        """
        texts = {path: (folder / path).read_text() for path in self.paths}
        try:
            for edit in self.edits:
                texts[edit.path] = edit.apply_to(texts[edit.path])
        except InvalidFault as error:
            raise InvalidFault(f"{self.name}: {error}") from error
        return texts

    def new_lines(self, folder: Path) -> set[str]:
        """Return the lines that this fault adds or changes, without their indentation."""
        return {
            line.strip()
            for path, text in self.modified_sources(folder).items()
            for line in {*text.splitlines()} - {*(folder / path).read_text().splitlines()}
        }

    @contextmanager
    def applied_to(self, folder: Path) -> Iterator[None]:
        """Apply the fault to the copy of the repository in `folder` while the block runs.

        Raises:
            InvalidFault: the fault does not match the source.
        """
        sound = {path: (folder / path).read_text() for path in self.paths}
        try:
            for path, text in self.modified_sources(folder).items():
                _write(folder / path, text)
            yield
        finally:
            for path, text in sound.items():
                _write(folder / path, text)

    def record_seed(self, seed: int) -> None:
        """Replace the seed of this fault in its table."""
        path = TABLES[self.part]
        with_seeds = [each.name for each in load([self.part]) if each.run]
        position = with_seeds.index(self.name)
        text = path.read_text()
        old = [*re.finditer(r"(?m)^seed = \d+", text)][position]
        path.write_text(f"{text[: old.start()]}seed = {seed}{text[old.end() :]}")


def load(parts: Sequence[str] | None = None) -> list[Fault]:
    """Return the faults that are in one of `parts`, or all faults."""
    return [
        _fault(part, item)
        for part, path in TABLES.items()
        if not parts or part in parts
        for item in tomllib.loads(path.read_text())["fault"]
    ]


def _fault(part: str, item: dict[str, Any]) -> Fault:
    edits = (item, *item.get("also", ()))
    return Fault(
        name=item["name"],
        origin=item["promise" if "promise" in item else "origin"],
        part=part,
        run=item.get("run", ""),
        seed=item["seed"] if "run" in item else 0,
        edits=tuple(Edit(PACKAGE / each["file"], each["old"], each["new"]) for each in edits),
        tests=tuple(item.get("tests", ())),
    )


def recorded_seeds() -> list[tuple[str, int]]:
    """Return each kind of fault run and seed that a fault names."""
    return sorted({(fault.run, fault.seed) for fault in load() if fault.run})


def locate(test: str) -> str:
    """Return pytest's id of the test function with the name `test`, or of `name[case]`.

    A test that a class inherits has the name `Class::name`.

    Raises:
        InvalidFault: there is not exactly one such function or class.
    """
    files = _test_files().get(re.split(r"\[|::", test)[0], [])
    if len(files) != 1:
        raise InvalidFault(f"{len(files)} files define {test} instead of one; adjust the name")
    return f"{files[0]}::{test}"


#: Matches the name of a class, or the indentation and the name of a test.
_DEFINITION = re.compile(r"(?m)^(?:class (\w+)|( *)(?:async )?def (test_\w+)\()")


@cache
def _test_files() -> dict[str, list[str]]:
    """Return the places of each test and class: `file`, or `file::Class` for a method."""
    files: dict[str, list[str]] = {}
    for path in ROOT.glob("tests/**/test_*.py"):
        file, owner = path.relative_to(ROOT).as_posix(), ""
        for class_name, indent, name in _DEFINITION.findall(path.read_text(encoding="utf-8")):
            if class_name:
                owner = class_name
                files.setdefault(class_name, []).append(file)
            else:
                files.setdefault(name, []).append(f"{file}::{owner}" if indent else file)
    return files


def chosen(faults: Sequence[Fault], words: Sequence[str]) -> list[Fault]:
    """Return the faults with one of `words` in their name or file, or all without words.

    Raises:
        InvalidFault: no fault matches one of the words.
    """
    for word in words:
        if not any(word in f"{fault.name} {fault.paths}" for fault in faults):
            raise InvalidFault(
                f"no fault has {word!r} in its name or file; omit it to test all faults"
            )
    return [
        fault
        for fault in faults
        if not words or any(word in f"{fault.name} {fault.paths}" for word in words)
    ]


def _write(path: Path, text: str) -> None:
    """Write a module. Delete its bytecode, which looks up to date within the same second."""
    path.write_text(text)
    for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
        compiled.unlink()
