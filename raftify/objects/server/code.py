"""Checks that a child has imported the same code as its parent.

A child imports the class from the files, which `pip install -U` can have replaced. So `ClassCode`
remembers a hash of each module's file at the start. The parent compares them before and after each
start of a child. The child compares the fields, the types and the version of the class.

A default in the class of a record can differ between processes, as `date.today()` does after
midnight. The member has compared only its defaults with the stored ones, and reports them to the
other members. So the child adopts them for the records that lack a field. Otherwise these
records would get another value with each new child. A constructor still uses the child's
default, which is harmless because a new record contains all its fields.

"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress

from raftify.concurrency.processes.subprocesses import ClassReference, class_reference, load_class
from raftify.errors import ConfigError
from raftify.objects.state.definition import Definition, definition_of
from raftify.objects.values.shape import Shape


class ClassCode:
    """Identifies a class and the files that this process has imported.

    Args:
        setup: `child_setup` of the `Node`, after `check_setup`.

    Raises:
        ConfigError: no child process can run the class, or import `setup`.
    """

    def __init__(
        self,
        definition: Definition,
        setup: Callable[[], object] | None = None,
        modules: Iterable[str] = (),
    ) -> None:
        if not hasattr(os, "fork") or not sys.executable or getattr(sys, "frozen", False):
            raise ConfigError("subprocess=True needs a Python interpreter on Linux or macOS")
        self.definition = definition
        self.modules = [*modules]
        self.reference = class_reference(definition.kind)
        self.setup = None if setup is None else class_reference(setup)
        self.digests = digests_of(definition)
        # Use only plain modules and `vars`, because `getattr` would load a lazy module.
        loaded = [m for m in list(sys.modules.values()) if type(m) is type(sys)]
        self._stamps = _stamps_of(filter(None, (vars(m).get("__file__") for m in loaded)))
        self._hashes = {file: _hash_of(file) for file in self._stamps}

    def check_files(self) -> None:
        """Raise ConfigError if another process would import other code."""
        for file, stamp in _stamps_of(self._stamps).items():
            if stamp != self._stamps[file] and _hash_of(file) != self._hashes[file]:
                raise ConfigError(f"{file} has changed since this program began: restart it")


def _hash_of(file: str) -> bytes | None:
    with suppress(OSError), open(file, "rb") as content:  # noqa: PTH123 - faster
        return hashlib.file_digest(content, "sha256").digest()
    return None


def _stamps_of(files: Iterable[str]) -> dict[str, tuple[int, ...] | None]:
    """Return values that each change of a file changes, or None for a missing one."""
    stamps: dict[str, tuple[int, ...] | None] = dict.fromkeys(files)
    for file in stamps:
        with suppress(OSError):
            stat = os.stat(file)  # noqa: PTH116 - much faster for a thousand files
            stamps[file] = stat.st_ino, stat.st_size, stat.st_ctime_ns
    return stamps


def digests_of(definition: Definition) -> dict[str, bytes]:
    """Return what two processes compare to find out whether they have the same class."""
    # `Shape.name` is a hash of the fields, the types and the version of the class. It omits the
    # defaults, because a default such as `datetime.now()` differs in each process.
    digests = {"the shape of the data": definition.shape.name.encode()}
    for migration in definition.migrations:
        digests[f"the migration {migration.__name__}"] = definition_of(
            migration
        ).shape.name.encode()
    return digests


def load_same_class(
    reference: ClassReference,
    expected_digests: dict[str, bytes],
) -> Definition:
    """Import the class. Raise ConfigError if it differs from the member's class.

    Args:
        expected_digests: `digests_of` in the member.
    """
    definition = definition_of(load_class(reference))
    digests = digests_of(definition)
    for part, digest in expected_digests.items():
        if digests.get(part) != digest:
            raise ConfigError(f"{part} differs from that in the running program: restart it")
    return definition


def _with_migrations(definition: Definition) -> list[Definition]:
    return [definition, *map(definition_of, definition.migrations)]


def shapes_of(definition: Definition) -> list[bytes]:
    """Return the encoded shapes of the class and of its migrations, for `adopt_defaults`."""
    return [each.shape.encode() for each in _with_migrations(definition)]


def adopt_defaults(definition: Definition, shapes: list[bytes]) -> None:
    """In the child: read the records with the defaults in the member's `shapes_of`."""
    for each, shape in zip(_with_migrations(definition), map(Shape.decode, shapes), strict=True):
        for field in each.fields.values():
            field.codec.adopt_defaults(shape.fields[field.stored_name].value)
        each.update_shape()
