"""Checks that the template has imported the same code as the member.

The template imports the class from the files, so it could get other code than the member runs. For
example, the template is killed on Tuesday, and a deploy has replaced the files on Monday. A new
template would have the new release, under a member with the old one. So `ClassCode` remembers the
size and the modification time of each file that the program had imported when it created the
`Node`. The member checks these files before and after each start of a template.

The template itself compares the fields, the types and the version of the class with the member's.
It also compares the bytecode of the commands and queries, but not that of the functions that they
call. It refuses other decimal settings, and other values of the globals that the code reads
(`state/globals.py`).

A default in the class of a record can differ between processes, as `date.today()` does after
midnight. The member has compared only its defaults with the stored ones, and reports them to the
other members. So the template adopts them for the records that lack a field. Otherwise these
records would get another value with each new template. A constructor still uses the template's
default, which is harmless because a new record contains all its fields.

The member can have more effects than the template, which imports only the module of the class. The
child of such an effect imports its module. The start fails if that is impossible, or if a command
imports the effect itself.
"""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import sha256
from types import CodeType

from msgspec import Struct

from raftify.concurrency.processes.subprocesses import ClassReference, class_reference, load_class
from raftify.errors import ConfigError
from raftify.objects.state.definition import Definition, definition_of
from raftify.objects.state.globals import (
    NODE,
    UNREAD_QUEUE,
    find_lost_change,
    find_shared_global,
    names_in_commands,
    settings_of,
    settings_of_effect,
)
from raftify.objects.state.jobs.effects import EFFECTS
from raftify.objects.values.shape import Shape


class ClassCode:
    """Identifies a class and the files that this process has imported.

    Args:
        setup: `child_setup` of the `Node`, after `check_setup`.

    Raises:
        ConfigError: no child process can run the class, or import `setup`.
    """

    def __init__(self, definition: Definition, setup: Callable[[], object] | None = None) -> None:
        if not hasattr(os, "fork") or not sys.executable or getattr(sys, "frozen", False):
            raise ConfigError("subprocess=True needs a Python interpreter on Linux or macOS")
        self.definition = definition
        self.reference = class_reference(definition.kind)
        self.setup = None if setup is None else class_reference(setup)
        self._setup_function = setup
        self.digests = digests_of(definition)
        # Use only plain modules and `vars`, because `getattr` would load a lazy module.
        modules = [m for m in list(sys.modules.values()) if type(m) is type(sys)]
        self._stamps = _stamps_of(filter(None, (vars(m).get("__file__") for m in modules)))

    def describe_effect(self, effect: str) -> EffectCode:
        """Return the current `EffectCode` of an effect in the member."""
        return code_of_effect(self.definition, effect, self._setup_function)

    def warn_of_lost_change(self) -> None:
        """Log a warning if an effect changes a global that the rest of the program uses."""
        if found := find_lost_change(self.definition, [*EFFECTS.values()], self._setup_function):
            name, effect, function = found
            logging.getLogger("raftify").warning(
                "the effect %s changes %s in a child process, so %s does not see that change. If "
                "it needs the data, store it with `then`, and read it with a watch or a query",
                effect,
                name,
                function,
            )

    def check_files(self) -> None:
        """Raise ConfigError if another process would import other code."""
        for file, stamp in _stamps_of(self._stamps).items():
            if stamp != self._stamps[file]:
                raise ConfigError(f"{file} has changed since this program began: restart it")


def check_setup(name: str, setup: object) -> None:
    """Raise ConfigError unless a child can find `setup` by its name, and call it."""
    function = inspect.unwrap(setup) if callable(setup) else None
    if inspect.isfunction(function) and not inspect.ismethod(setup):
        with suppress(TypeError):
            inspect.signature(function).bind()
            if not inspect.iscoroutinefunction(function):
                return
    raise ConfigError(
        f"{name} must be a plain function of a module that needs no arguments, not {setup!r:.60}"
    )


def _stamps_of(files: Iterable[str]) -> dict[str, tuple[int, int] | None]:
    """Return the size and the modification time of each file, or None for a missing one."""
    stamps: dict[str, tuple[int, int] | None] = dict.fromkeys(files)
    for file in stamps:
        with suppress(OSError):
            stat = os.stat(file)  # noqa: PTH116 - much faster for a thousand files
            stamps[file] = stat.st_size, stat.st_mtime_ns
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
    for name, method in (definition.commands | definition.queries).items():
        code = getattr(inspect.unwrap(method.function), "__code__", None)
        # pytest rewrites `assert` only in the member's process, so such bytecode always differs.
        if code is not None and "@pytest_ar" not in code.co_names:
            digests[f"the {method.kind} {name}"] = sha256(_describe(code).encode()).digest()
    return digests


def _describe(value: object) -> str:
    """Return a text for bytecode or one of its constants that is equal in each process."""
    if isinstance(value, CodeType):
        return repr([value.co_code, value.co_names, *map(_describe, value.co_consts)])
    return repr(sorted(map(repr, value)) if isinstance(value, frozenset) else value)


def load_same_class(
    reference: ClassReference,
    expected_digests: dict[str, bytes],
    expected_settings: dict[str, bytes],
) -> Definition:
    """Import the class. Raise ConfigError if it differs from the member's class.

    Args:
        expected_digests, expected_settings: `digests_of` and `settings_of` in the member.
    """
    definition = definition_of(load_class(reference))
    digests = digests_of(definition)
    for part, digest in expected_digests.items():
        if digests.get(part) != digest:
            raise ConfigError(f"{part} differs from that in the running program: restart it")
    # A global that only one process has is no wrong value: its use raises NameError.
    for name, digest in settings_of(definition).items():
        if expected_settings.get(name, digest) != digest:
            raise ConfigError(
                f"a command or query reads {name}, which has another value after the import than "
                "in the running program. Set it during the import, for example from an environment "
                "variable, or keep it in a field. If each process may have another value, return "
                "it from a function with `functools.cache`"
            )
    return definition


def _with_migrations(definition: Definition) -> list[Definition]:
    return [definition, *map(definition_of, definition.migrations)]


def shapes_of(definition: Definition) -> list[bytes]:
    """Return the encoded shapes of the class and of its migrations, for `adopt_defaults`."""
    return [each.shape.encode() for each in _with_migrations(definition)]


def adopt_defaults(definition: Definition, shapes: list[bytes]) -> None:
    """In the template: read the records with the defaults in the member's `shapes_of`."""
    for each, shape in zip(_with_migrations(definition), map(Shape.decode, shapes), strict=True):
        for field in each.fields.values():
            field.codec.adopt_defaults(shape.fields[field.stored_name].value)
        each.update_shape()


class EffectCode(Struct, array_like=True):
    """What two processes compare to find out whether an effect behaves the same in both.

    Attributes:
        settings, flags: the result of `settings_of_effect`.
    """

    module: str
    settings: dict[str, bytes]
    flags: dict[str, dict[str, bool]] = {}

    def advice(self, expected: EffectCode) -> str:
        """Return a possible cause of a failed attempt in this process, or ""."""
        for name, flags in self.flags.items():
            if expected.flags.get(name, flags) != flags:
                return (
                    f"The program has opened {name} only in its own process. "
                    "If the effect needs that, open it in `child_setup`, or in a function with "
                    "`functools.cache`"
                )
        return ""

    def check(self, effect: str, expected: EffectCode) -> None:
        """Raise ConfigError if this process lacks objects that the effect has in the member."""
        for name, digest in self.settings.items():
            in_member = expected.settings.get(name, digest)
            if in_member == NODE:
                raise ConfigError(
                    f"the effect {effect} uses {name}, but it runs in a child process, which has "
                    "no node. Pass the data as arguments and the result with `then`, or create a "
                    "`Client` in the effect"
                )
            if expected.settings.get(name) == UNREAD_QUEUE:
                raise ConfigError(
                    f"the effect {effect} fills the queue {name.rpartition('.')[0]}, but it runs "
                    "in a child process, in which no code reads that queue. Pass the result with "
                    "`then`, and follow the state with a watch"
                )
            # Only the member knows whether `child_setup` reads a queue.
            if digest not in (in_member, UNREAD_QUEUE):
                raise ConfigError(
                    f"the effect {effect} reads {name}, which the running program has changed. An "
                    "effect runs in a child process, which has only the values from the import. "
                    "Create a client or a pool in a function with `functools.cache`, and take a "
                    "setting from an environment variable or an argument"
                )


def code_of_effect(
    definition: Definition, effect: str, setup: Callable[[], object] | None = None
) -> EffectCode:
    """Describe an effect of this process. Only the member needs `setup`, its `child_setup`."""
    function = EFFECTS[effect]
    settings, flags = settings_of_effect(definition, function, setup)
    return EffectCode(function._function.__module__, settings, flags)


def check_effects(definition: Definition, expected: dict[str, EffectCode]) -> None:
    """In the template: raise ConfigError if a child could not run one of the member's effects."""
    names = names_in_commands(definition) if expected.keys() - EFFECTS.keys() else set()
    for effect, code in expected.items():
        if effect in EFFECTS:
            code_of_effect(definition, effect).check(effect, code)
        elif code.module == "__main__" or {effect, code.module.rpartition(".")[2]} <= names:
            raise ConfigError(
                f"the effect {effect} of {code.module} does not exist after the import of "
                f"{definition.kind.__module__}: define or import it at the top level of that "
                'module, and before `if __name__ == "__main__":`'
            )
    if shared := find_shared_global(definition, [*EFFECTS.values()]):
        name, writer, reader = shared
        raise ConfigError(
            f"the effect {reader} reads {name}, which the effect {writer} changes, but each effect "
            "has another process. Store the value in the state with `then`, and pass it as an "
            "argument"
        )


def import_effect(effect: str, module: str, start_time: float) -> None:
    """In a child: import the module of an effect that the template lacks, or raise ConfigError.

    Args:
        start_time: when the member has started. A newer file can have other code than the member.
    """
    if effect in EFFECTS:
        return
    advice = "import it at the top level of the module of the class"
    before = set(sys.modules)
    try:
        importlib.import_module(module)
    except Exception as error:
        raise ConfigError(
            f"a child process cannot import the effect {effect} ({error!r}): {advice}"
        ) from error
    if effect not in EFFECTS:
        raise ConfigError(f"the import of {module} does not define the effect {effect}: {advice}")
    for name in sys.modules.keys() - before:
        file = inspect.getattr_static(sys.modules[name], "__file__", None)
        with suppress(OSError):  # a module can be in an archive
            if file and os.stat(file).st_ctime > start_time:  # noqa: PTH116 - as above
                raise ConfigError(f"{file} has changed since this program began: restart it")
