"""The globals of the user's modules: settings and random generators.

The template imports the module of the class, and does not run the program's `main`. So a child has
the globals as they are after the import. That causes two problems.

First, `main` can assign a setting, such as `prices.TAX = load_tax()`. The program would use the new
value, and a command or query in a child the old one. So the member and the template each call
`settings_of`, and the start fails if the results differ. That function reads the bytecode of the
commands, queries and migrations, and follows it into the program's own functions, classes and
modules. It describes each global that this code reads, as far as the code names it: for
`CONFIG.tax`, only that attribute. For a method of the program, as in `CONFIG.gross()`, it describes
the fields that the code names.

Ordinary modules also have globals that differ without harm, so these are not compared:

- a global that the same code assigns or changes, such as a cache or a client that it creates late;
- the inside of an object that is not plain data, such as a logger, a lock or a client. Only its
  presence counts, so a client that replaces None is a difference;
- the globals of libraries.

`settings_of_effect` does the same for one effect. It also finds the program's node, a global that
only `main` creates, and a queue that only the member would read. It also notes which clients and
pools are open. That is no difference, because many of them connect at their first use. But it can
explain a failed attempt.

The opposite direction is also a problem: an effect appends to a global list in its child, and a web
handler reads the empty list of the member. `find_lost_change` finds such a pair. It can be
harmless, as for a client that the effect creates late and a lifespan closes, so it is a warning.

Second, each child would continue a random generator of the template at the same point. After the
replacement of a child, ids would repeat. So each child calls the results of `find_reseeders`. A
generator with a fixed seed, such as `random.Random(42)`, also repeats its ids without children:
after a restart, and on the next leader. So `Node` and `Bank()` call `seed_generators`. It uses the
same search as `settings_of`, because the other generators of that process belong to the program.
The program also uses the *shared* generators behind `random.choice` and `numpy.random.rand`. So
only a node that runs commands in the program's process seeds these. A test keeps its `random.seed`.

Invariants:

- The search happens at the start of the node, and for an effect also before its jobs. It sees the
  names in the code, and so neither `getattr` with a computed name nor an `import` in a function. It
  does not enter the objects of libraries, except for the generators of numpy and `app.state`.
- A global is never read through a property or `__getattr__`, which could load a lazy object.
"""

from __future__ import annotations

import argparse
import asyncio
import builtins
import dis
import gc
import inspect
import os
import queue
import random
import re
import site
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, time, timedelta, timezone
from enum import Enum
from functools import cached_property, partial
from hashlib import sha256
from itertools import pairwise, permutations
from numbers import Number
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final, cast
from uuid import UUID
from weakref import WeakSet
from zoneinfo import ZoneInfo

from raftify.errors import ConfigError
from raftify.objects.state.definition import Definition, types_in
from raftify.objects.state.jobs.effects import EffectFunction

#: The values of these classes are compared by their `repr`.
_PLAIN: Final = (
    type(None), str, bytes, Number, date, time, timedelta, timezone, ZoneInfo, PurePath, UUID, range
)  # fmt: skip
#: A large table mostly has values of exactly these classes, so they take a short path.
_SIMPLE: Final = frozenset({type(None), bool, int, float, str, bytes})
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
#: The levels of nested data that are compared. The limit also ends a cycle.
_MAX_DEPTH: Final = 8
#: The methods that change a built-in collection.
_CHANGING_METHODS: Final = frozenset({
    "add", "append", "appendleft", "clear", "discard", "extend", "insert", "move_to_end", "pop",
    "popitem", "popleft", "remove", "setdefault", "update",
})  # fmt: skip
_CHANGING_INSTRUCTIONS: Final = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_ATTR")
#: The directories into which installers put libraries, also outside of the current environment.
_LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages"})
_MISSING: Final = object()
#: In the settings of an effect, this replaces the hash of a node, which no child process can use.
NODE: Final = b"node"
#: The same for a queue that the effect only fills. Its reader would be in another process.
UNREAD_QUEUE: Final = b"queue"
_QUEUES: Final = (queue.Queue, queue.SimpleQueue, asyncio.Queue)
#: The names of the flags in which pools and clients note that they are open, such as `_opened`.
_OPEN_FLAGS: Final = re.compile("open|closed|connected|initialized|started")
#: In the settings of an effect, the value of a global that does not exist.
_UNDEFINED: Final = "an undefined global"

#: The classes whose commands use no generator. Tests create many instances, and a search is slow.
_without_generators: Final = WeakSet[type]()


def find_reseeders() -> list[Callable[[], object]]:
    """Return functions that give each random generator of this process a new seed.

    Call it before `gc.freeze`, which hides objects from the search.
    """
    gc.unfreeze()  # the user's module can have called `gc.freeze`
    kinds = _generator_classes()
    return [partial(_reseed, each) for each in gc.get_objects() if _is_a(each, kinds)]


def seed_generators(
    definition: Definition, source: random.Random | None = None, *, keeps_shared: bool = False
) -> None:
    """Give each random generator that the commands use a new seed.

    Args:
        source: provides the seeds, so that a test can repeat a run. The default is the system.
        keeps_shared: do not change the shared generators of `random` and numpy.
    """
    if definition.kind in _without_generators:
        return
    generators = GlobalsSearch(definition).generators()
    if not generators:
        _without_generators.add(definition.kind)
    for generator in generators:
        if not (keeps_shared and _is_shared(generator)):
            _reseed(generator, source)


def _is_shared(generator: object) -> bool:
    """Return True for the generator that `random.seed` or `numpy.random.seed` sets."""
    if generator is cast("MethodType", random.seed).__self__:
        return True
    numpy = sys.modules.get("numpy.random.mtrand")
    return numpy is not None and generator is numpy._rand._bit_generator


def _generator_classes() -> tuple[type, ...]:
    numpy = sys.modules.get("numpy.random")
    return (random.Random, numpy.BitGenerator) if numpy else (random.Random,)


def _reseed(generator: Any, source: random.Random | None = None) -> None:
    seed = (source or random.SystemRandom()).getrandbits(256)
    if _is_a(generator, random.Random):
        # A subclass may accept only a number. An adapter for another generator accepts no seed.
        with suppress(NotImplementedError):
            generator.seed(seed)
    else:
        generator.state = type(generator)(seed).state


def settings_of(definition: Definition) -> dict[str, bytes]:
    """Return a hash for each global that commands or queries read, by names like "prices.TAX"."""
    search = GlobalsSearch(definition)
    search.run()
    settings = search.digests()
    # The settings differ if `main` changes them, and then imports the class.
    if definition.environment.uses_decimals(definition.hinted_types()):
        settings["decimal.getcontext()"] = ", ".join(definition.environment.settings).encode()
    return settings


def settings_of_effect(
    definition: Definition,
    effect: EffectFunction[..., Any, Any],
    setup: Callable[[], object] | None = None,
) -> tuple[dict[str, bytes], dict[str, dict[str, bool]]]:
    """Like `settings_of`, for one effect. Each effect has another process, and so other globals.

    Args:
        setup: the `child_setup`. The globals that it assigns are omitted, because the child of the
            effect gets them from it.

    Returns:
        The settings, and for each object that the effect uses, the flags that say if it is open.
    """
    search = _EffectSearch(definition, effect)
    search.run()
    reachable = {**search._values}
    if setup is not None:
        of_setup = _EffectSearch(definition, setup)
        of_setup.run()
        search._values = of_setup.unchanged(search._values)
        reachable |= of_setup._values
    read = {id(v) for name, v in reachable.items() if not name.endswith((".put", ".put_nowait"))}
    settings = search.digests()
    flags = {}
    for name in settings:
        value = search._values[name]
        if _is_a(value, _QUEUES) and id(value) not in read:
            settings[name] = UNREAD_QUEUE
        elif found := _open_flags(value):
            # The name ends with the method that the effect calls, if it calls one.
            owner, _, last = name.rpartition(".")
            flags[name if _attribute(value, last) is _MISSING else owner] = found
    return settings, flags


def _open_flags(value: object) -> dict[str, bool]:
    names = [name for name in _names_in(value) if type(name) is str and _OPEN_FLAGS.search(name)]
    found = {name: _attribute(value, name) for name in names}
    return {name: flag for name, flag in found.items() if type(flag) is bool}


def find_shared_global(
    definition: Definition, effects: list[EffectFunction[..., Any, Any]]
) -> tuple[str, str, str] | None:
    """Return a global with data that one effect changes and another only reads, and both names."""
    searches = {effect.name: _EffectSearch(definition, effect) for effect in effects}
    for search in searches.values():
        search.run()
    for (writer, writing), (reader, reading) in permutations(searches.items(), 2):
        unchanged = writing.unchanged(reading._values)
        for name, value in reading.unchanged(reading._values).items():
            if name not in unchanged and (_is_a(value, _PLAIN) or _is_container(value)):
                return name, writer, reader
    return None


def find_lost_change(
    definition: Definition,
    effects: list[EffectFunction[..., Any, Any]],
    setup: Callable[[], object] | None = None,
) -> tuple[str, str, str] | None:
    """Return a global with data that an effect changes, that effect, and a function that uses it.

    Only an effect that the commands name counts, and only a function that no child can reach.
    """
    if not effects:
        return None
    commands = GlobalsSearch(definition)
    commands.run()
    searches = {name: _EffectSearch(definition, each) for name, each in commands.effects.items()}
    for search in searches.values():
        search.run()
    writers = {name: search for name, search in searches.items() if search._changed}
    if not writers:
        return None
    others: list[Callable[..., Any] | None] = [e for e in effects if e.name not in searches]
    reached = {key for search in (commands, *searches.values()) for key in search._seen}
    for root in filter(None, [*others, setup]):
        search = _EffectSearch(definition, root)
        search.run()
        reached.update(search._seen)
    for function in next(iter(writers.values())).own_functions():
        for effect, search in writers.items():
            if id(function) not in reached and (name := search.changed_global_in(function)):
                return name, effect, f"{function.__module__}.{function.__qualname__}"
    return None


def _has_name(code: CodeType, names: set[str]) -> bool:
    """Return True if `code` has one of `names`. This is much faster than `_uses_in`."""
    inner = (each for each in code.co_consts if isinstance(each, CodeType))
    return not names.isdisjoint(code.co_names) or any(_has_name(each, names) for each in inner)


def _is_container(value: object) -> bool:
    return _is_a(value, (dict, Receiver, *_COLLECTIONS)) or _is_record(value)


def names_in_commands(definition: Definition) -> set[str]:
    """Return the names in the code that the commands can reach, also those that it imports."""
    search = GlobalsSearch(definition)
    search.run()
    return {part for code in search.codes() for name in code.co_names for part in name.split(".")}


@dataclass(slots=True)
class _Use:
    """An expression such as `CONFIG.limits.daily` in the bytecode.

    Attributes:
        names: the variable, and then its attributes.
        start: its line and column in the source.
        is_changed: the code assigns this global, or changes the object.
    """

    names: list[str]
    start: tuple[int | None, int | None]
    is_global: bool
    is_changed: bool = False


@dataclass(slots=True)
class Receiver:
    """A record of which the code calls a method or a property that the program defines."""

    record: object


def _uses_in(code: CodeType) -> Iterator[_Use]:
    """Yield the uses of variables and attributes in `code` and in its inner functions."""
    uses: list[_Use] = []
    changed_starts = set()
    is_in_use = False
    for instruction in dis.get_instructions(code):
        operation = instruction.opname
        position = instruction.positions or dis.Positions()
        start = position.lineno, position.col_offset
        if operation in ("LOAD_GLOBAL", "STORE_GLOBAL"):
            is_in_use = operation == "LOAD_GLOBAL"
            uses.append(_Use([instruction.argval], start, is_global=True, is_changed=not is_in_use))
        elif operation in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"):
            if not is_in_use:
                uses.append(_Use(["?"], start, is_global=False))
                is_in_use = True
            if instruction.argval in _CHANGING_METHODS:
                uses[-1].is_changed = True
            uses[-1].names.append(instruction.argval)
        elif operation != "EXTENDED_ARG":
            is_in_use = False
            if operation in _CHANGING_INSTRUCTIONS:
                # `CACHE[key] = value` begins at the same place in the source as `CACHE`.
                changed_starts.add(start)
    for use in uses:
        use.is_changed = use.is_changed or use.start in changed_starts
        yield use
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _uses_in(constant)


def _assigned_in_classes(code: CodeType) -> Iterator[str]:
    """Yield `name` for `cls.name = ...`, `self.__class__.name = ...` and `type(x).name = ...`."""
    for owner, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname == "STORE_ATTR":
            # One instruction can load two variables. The second one is the owner.
            name = owner.argval[-1] if type(owner.argval) is tuple else owner.argval
            if name in ("cls", "__class__") or owner.opname == "CALL":
                yield instruction.argval


class GlobalsSearch:
    """Finds the program's code that the commands can reach, and the values that it reads."""

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        #: The program itself can be installed among the libraries.
        self._packages = {base.__module__.partition(".")[0] for base in definition.kind.__mro__}
        self._packages -= {"raftify", *sys.stdlib_module_names}
        paths = [sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")]
        self._libraries = (*paths, *site.getsitepackages(), site.getusersitepackages())
        #: The objects that `_visit` has seen, by id. The references keep the ids valid.
        self._seen: dict[int, object] = {}
        self._functions: list[FunctionType] = []
        self._classes: list[type] = []
        #: The effects that the code can schedule, by their names.
        self.effects: dict[str, EffectFunction[..., Any, Any]] = {}
        #: The names of all attributes that the code uses, and of those whose object it changes.
        self._attributes: set[str] = set()
        self._changed_attributes: set[str] = set()
        #: The names of the class attributes that the code assigns, for example for a singleton.
        self._assigned_in_classes: set[str] = set()
        #: The values that the code reads, and the names of those that it changes.
        self._values: dict[str, object] = {}
        self._changed: set[str] = set()
        self._changed_values: list[object] = []
        #: The globals that the code names, also those of libraries, such as `random.choice`.
        self._globals: list[object] = []
        #: The results of `_digest`, by id and depth, each with its object.
        self._digests: dict[tuple[int, int], tuple[object, bytes]] = {}

    def run(self) -> None:
        """Follow the code until no further function is found."""
        self._visit_roots()
        while self._functions:
            while self._functions:
                self._read_function(self._functions.pop())
            for kind in self._classes:
                self._read_class(kind)

    def _visit_roots(self) -> None:
        definition = self._definition
        for kind in (definition.kind, *definition.hinted_types()):
            self._visit(kind)
        for method in (*definition.commands.values(), *definition.queries.values()):
            self._visit(method.function)
        for migration in definition.migrations:
            for function in (migration.finish, *(m.function for m in migration._raftify_methods)):
                self._visit(function)
            self._visit(migration)

    def codes(self) -> list[CodeType]:
        """Return the code of the functions that `run` has found."""
        functions = [value for value in self._seen.values() if _is_a(value, FunctionType)]
        return [cast("FunctionType", function).__code__ for function in functions]

    def digests(self) -> dict[str, bytes]:
        """Return the hashes of the values that the code reads and does not change."""
        values = self.unchanged(self._values)
        return {name: self._digest(value, 0) for name, value in values.items()}

    def unchanged(self, values: dict[str, object]) -> dict[str, object]:
        """Return those of the named `values` that the code does not change."""
        changed = tuple(f"{name}." for name in self._changed)
        # Another module can import a changed object, and then has another name for it.
        changed_ids = {id(value) for value in self._changed_values if not _is_a(value, _PLAIN)}
        return {
            name: value
            for name, value in values.items()
            if not f"{name}.".startswith(changed) and id(value) not in changed_ids
        }

    def generators(self) -> list[object]:
        """Run the search, and return the random generators that the code can reach."""
        for kind in self._definition.hinted_types():
            for field in getattr(kind, "__pydantic_fields__", {}).values():
                self._visit(field.default_factory)
        self.run()
        kinds = _generator_classes()
        level = [*self._globals, *self._seen.values()]
        reached: dict[int, object] = {}
        for _ in range(_MAX_DEPTH):
            new = {id(v): v for v in level if id(v) not in reached and not _is_simple(v)}
            reached |= new
            level = [inner for value in new.values() for inner in self._held_by(value)]
        return [value for value in reached.values() if _is_a(value, kinds)]

    def _held_by(self, value: Any) -> list[object]:
        """Return the objects in `value` that are generators of the code, or can contain one."""
        if _is_a(value, (MethodType, BuiltinMethodType)):
            return [value.__self__]
        if _is_a(value, partial):
            return [value.func, value.args, value.keywords]
        if _is_a(value, FunctionType):
            if not self._is_own(value.__globals__.get("__name__")):
                return []
            cells = gc.get_referents(*value.__closure__ or ())
            return [value.__defaults__, value.__kwdefaults__, *cells]
        if _is_a(value, (dict, MappingProxyType)):
            return list(value.values())
        if _is_a(value, _COLLECTIONS):
            return list(value)
        if str(type(value).__module__).startswith("numpy.random"):
            return [getattr(value, "_bit_generator", None)]
        if _is_a(value, Receiver):
            return [value.record]
        if not _is_a(value, type) and (_is_record(value) or self._is_own(type(value).__module__)):
            return [
                _attribute(value, name) for name in _names_in(value) if name in self._attributes
            ]
        return []

    def _is_own(self, module_name: object) -> bool:
        """Return True for a module of the program, and False for one of a library."""
        package = str(module_name).partition(".")[0]
        if package in self._packages:
            return True
        file = inspect.getattr_static(sys.modules.get(str(module_name)), "__file__", None)
        if package == "raftify" or not file or str(file).startswith(self._libraries):
            return False
        return _LIBRARY_DIRECTORIES.isdisjoint(str(file).split(os.sep))  # noqa: PTH206 - faster

    def _visit(self, value: Any, depth: int = 0) -> None:
        """Remember the program's functions and classes in `value`."""
        if _is_simple(value) or id(value) in self._seen:
            return
        if _is_a(value, EffectFunction):
            self.effects[value.name] = value
        if _is_a(value, (*_PLAIN, ModuleType, EffectFunction)):
            return
        self._seen[id(value)] = value
        if _is_a(value, type):
            if self._is_own(value.__module__):
                self._classes.append(value)
                for base in value.__bases__:
                    self._visit(base)
            return
        if _is_a(value, FunctionType) and self._is_own(value.__globals__.get("__name__")):
            self._functions.append(value)
        self._visit(type(value))
        if depth < _MAX_DEPTH:
            for inner in (*_wrapped_by(value), *(self._parts_of(value) or ())):
                self._visit(inner, depth + 1)

    def _read_function(self, function: FunctionType) -> None:
        scope = function.__globals__
        self._assigned_in_classes.update(_assigned_in_classes(function.__code__))
        for use in _uses_in(function.__code__):
            first, *attributes = use.names
            self._attributes.update(attributes)
            changed = [name for name in use.names if name not in _CHANGING_METHODS]
            if not use.is_global:
                if use.is_changed:
                    self._changed_attributes.update(changed)
            elif first in scope and not first.startswith("__"):
                module = scope["__name__"]
                value = self._resolve(scope[first], attributes)
                self._values[".".join([module, *use.names])] = value
                self._visit(value)
                self._globals.append(_in_modules(scope[first], attributes))
                if self._is_change(use, value):
                    self._changed.add(".".join([module, *changed]))
                    self._changed_values.append(value)

    def _is_change(self, use: _Use, value: object) -> bool:
        # `config.update()` of a module is a function, and changes nothing here.
        return use.is_changed and not _is_a(value, FunctionType)

    def _resolve(self, value: object, attributes: list[str]) -> object:
        """Return the attribute of an attribute of `value`, as far as it is plain to read."""
        for name in attributes:
            if _is_a(value, ModuleType):
                can_enter = self._is_own(vars(value).get("__name__"))
            elif _is_a(value, type):
                can_enter = self._is_own(value.__module__)
            else:
                can_enter = _is_record(value) or self._is_own(type(value).__module__)
            inner = _attribute(value, name) if can_enter else _MISSING
            is_method = hasattr(type(inner), "__get__") and not _is_a(value, ModuleType)
            if is_method and _is_record(value) and self._defines(type(value), name):
                self._visit(value)
                return Receiver(value)
            if inner is _MISSING or is_method:
                break
            self._visit(value if _is_a(value, type) else type(value))
            value = inner
        return value

    def _defines(self, kind: type, name: str) -> bool:
        """Return True if the attribute `name` of a class comes from the program."""
        owner = next((base for base in kind.__mro__ if name in vars(base)), None)
        return owner is not None and self._is_own(owner.__module__)

    def _read_class(self, kind: type) -> None:
        """Follow the members of a class whose names the code uses, or that run without a name."""
        members = dict(vars(kind))
        fields = members.get("__dataclass_fields__", ())
        decorators = members.get("__pydantic_decorators__")
        validators = {
            *getattr(decorators, "field_validators", ()),
            *getattr(decorators, "model_validators", ()),
        }
        for name, member in members.items():
            if callable(member) or hasattr(type(member), "__get__"):
                if name in self._attributes or name in validators or name.startswith("__"):
                    self._visit(member)
            elif name in self._attributes and name not in fields and not name.startswith("__"):
                label = f"{kind.__module__}.{kind.__qualname__}.{name}"
                self._values[label] = member
                self._visit(member)
                if name in self._changed_attributes or name in self._assigned_in_classes:
                    self._changed.add(label)

    def _parts_of(self, value: Any) -> list[object] | None:
        """Return the items of a collection or the fields of a record. None for other objects."""
        if _is_a(value, (dict, MappingProxyType)):
            return list(value.items())
        if _is_a(value, _COLLECTIONS):
            return list(value)
        if _is_a(value, Receiver):
            return [
                field for field in self._fields_of(value.record) if field[0] in self._attributes
            ]
        return [*self._fields_of(value)] if _is_record(value) else None

    def _fields_of(self, record: object) -> Iterator[tuple[str, object]]:
        """Yield the names and the values of the public fields that the code does not change."""
        for name in list(getattr(type(record), "__dataclass_fields__", None) or vars(record)):
            if not name.startswith("_") and name not in self._changed_attributes:
                value = _attribute(record, name)
                if not _is_a(value, cached_property):
                    yield name, value

    def _digest(self, value: Any, depth: int) -> bytes:
        """Return a hash that is equal in two processes if `value` is equal."""
        if _is_simple(value):
            with suppress(ValueError):  # a number with more than 4,300 digits
                return sha256(ascii(value).encode()).digest()
        key = id(value), depth
        if key not in self._digests:
            parts = self._parts_of(value) if depth < _MAX_DEPTH else None
            if parts is None:
                data = self._describe(value).encode(errors="backslashreplace")
            else:
                digests = [self._digest(part, depth + 1) for part in parts]
                # A list or a dict that is built from a set has another order in each process. A
                # pair keeps its order, because it can be a key with its value.
                is_pair = type(value) is tuple and len(value) == 2
                data = b"".join(digests if is_pair else sorted(digests))
            self._digests[key] = value, sha256(data).digest()
        return self._digests[key][1]

    def _describe(self, value: Any) -> str:
        """Return a text for a value without parts."""
        if _is_a(value, Enum):
            return str(value.name)
        if _is_a(value, int):
            return hex(value)
        if _is_a(value, _PLAIN):
            # The time zone of a datetime can show its address.
            return re.sub(r" at 0x[0-9a-f]+>", ">", repr(value))
        if _is_a(value, re.Pattern):
            return repr(sorted(value.pattern))  # its alternatives often come from a set
        named = value if _is_a(value, (type, FunctionType)) else type(value)
        return named.__qualname__ if self._is_own(named.__module__) else "an object"


class _EffectSearch(GlobalsSearch):
    """Finds the code and the values of one effect, or of the `child_setup`.

    Unlike a command, an effect often uses a client that the program creates in `main` or in a
    lifespan. So this search also looks for the usual places of such a client.
    """

    def __init__(self, definition: Definition, function: Callable[..., Any]) -> None:
        super().__init__(definition)
        self._root = function
        self._packages.add(function.__module__.partition(".")[0])

    def own_functions(self) -> Iterator[FunctionType]:
        """Yield the functions and methods at the top level of the program's imported modules."""
        for name, module in list(sys.modules.items()):
            if type(module) is ModuleType and self._is_own(name):
                values = list(vars(module).values())
                classes = [v for v in values if _is_a(v, type) and v.__module__ == name]
                for value in (*values, *(v for kind in classes for v in vars(kind).values())):
                    for each in (value, *_wrapped_by(value)):
                        if type(each) is FunctionType and each.__globals__ is vars(module):
                            yield each

    def changed_global_in(self, function: FunctionType) -> str:
        """Return a global with data that the effect changes and `function` names, or ""."""
        parts = {part for name in self._changed for part in name.split(".")}
        if not _has_name(function.__code__, parts):
            return ""
        for use in filter(lambda use: use.is_global, _uses_in(function.__code__)):
            scope = function.__globals__
            names = use.names
            while len(names) > 1 and type(scope.get(names[0])) is ModuleType:
                scope = vars(scope[names.pop(0)])
            module = str(scope.get("__name__"))
            value = self._resolve(scope.get(names[0]), names[1:])
            is_data = _is_a(value, _PLAIN) or _is_container(value)
            if is_data and not self.unchanged({".".join([module, *names]): value}):
                return f"{module}.{names[0]}"
        return ""

    def _visit_roots(self) -> None:
        self._visit(self._root)
        if isinstance(self._root, EffectFunction):
            with suppress(ConfigError):  # a hint is undefined, which `schedule` reports
                for kind in types_in([self._root._method.arguments]):
                    self._visit(kind)

    def _visit(self, value: Any, depth: int = 0) -> None:
        # An effect can call another one directly.
        super()._visit(value._function if _is_a(value, EffectFunction) else value, depth)

    def _read_function(self, function: FunctionType) -> None:
        """Also note the globals that do not exist, because `main` can create them."""
        super()._read_function(function)
        scope = function.__globals__
        for use in _uses_in(function.__code__):
            first = use.names[0]
            if use.is_global and first not in scope and first not in vars(builtins):
                name = ".".join([scope["__name__"], *use.names])
                self._values[name] = _UNDEFINED
                if self._is_change(use, None):
                    self._changed.add(name)

    def _is_change(self, use: _Use, value: object) -> bool:
        # `DATABASE.insert(row)` needs the client from `main`, unlike `ROWS.insert(0, row)`.
        is_call = len(use.names) > 1 and use.names[-1] in _CHANGING_METHODS
        if is_call and not _is_a(value, (dict, *_COLLECTIONS)):
            return False
        return super()._is_change(use, value)

    def _resolve(self, value: object, attributes: list[str]) -> object:
        """Also enter `app.state` of Starlette and FastAPI."""
        if "state" in attributes:
            position = attributes.index("state")
            state = _attribute(super()._resolve(value, attributes[:position]), "state")
            if type(state).__module__ == "starlette.datastructures":
                values = _attribute(state, "_state")
                if isinstance(values, dict):
                    return super()._resolve(SimpleNamespace(**values), attributes[position + 1 :])
        return super()._resolve(value, attributes)

    def _digest(self, value: Any, depth: int) -> bytes:
        if depth == 0 and any(map(_is_node_class, type(value).__mro__)):
            return NODE
        return super()._digest(value, depth)


def _is_node_class(kind: type) -> bool:
    """Return True for `Node` and `Raft`, also the blocking ones. This layer cannot import them."""
    return kind.__name__ in ("Node", "Raft") and str(kind.__module__).startswith("raftify.")


def _is_a(value: object, kinds: type | tuple[type, ...]) -> bool:
    """Like `isinstance`, but without `value.__class__`, which makes a lazy proxy load itself."""
    return issubclass(type(value), kinds)


def _is_simple(value: object) -> bool:
    """Return True for a value of `_SIMPLE`, or for a pair of them, such as an item of a dict."""
    if type(value) is tuple and len(value) == 2:
        return _SIMPLE.issuperset(map(type, value))
    return type(value) in _SIMPLE


def _is_record(value: object) -> bool:
    """Return True for an instance that only holds data, such as a dataclass."""
    is_declared = any(
        hasattr(type(value), name) for name in ("__dataclass_fields__", "__pydantic_validator__")
    )
    return is_declared or _is_a(value, (SimpleNamespace, argparse.Namespace))


def _attribute(value: object, name: str) -> object:
    """Return an attribute without running code of its class, or `_MISSING`.

    For a `cached_property`, return the property, because only one process may have used it.
    """
    declared = inspect.getattr_static(type(value), name, _MISSING)
    if _is_a(declared, cached_property):
        return declared
    found = inspect.getattr_static(value, name, _MISSING)
    if _is_a(found, MemberDescriptorType) and not _is_a(value, type):  # a slot
        return getattr(value, name, _MISSING)
    return found


def _names_in(instance: object) -> list[str]:
    """Return the names of the attributes that an instance stores, without running its code."""
    names = [name for base in type(instance).__mro__ for name in vars(base).get("__slots__", ())]
    # A lazy proxy can define `__dict__` as a property.
    declared = [
        vars(base)["__dict__"] for base in type(instance).__mro__ if "__dict__" in vars(base)
    ]
    if declared and _is_a(declared[0], (GetSetDescriptorType, MemberDescriptorType)):
        names += object.__getattribute__(instance, "__dict__")
    return names


def _in_modules(value: object, attributes: list[str]) -> object:
    """Return the first part of a name such as `numpy.random.rand` that is not a module."""
    for name in attributes:
        if _is_a(value, ModuleType):
            value = vars(value).get(name)
    return value


def _wrapped_by(value: Any) -> list[object]:
    """Return the functions that a decorator, a method or a property calls."""
    if _is_a(value, property):
        return [value.fget, value.fset]
    if _is_a(value, (MethodType, classmethod, staticmethod)):
        return [value.__func__]
    if _is_a(value, (partial, cached_property)):
        return [value.func]
    found = [_attribute(value, "__wrapped__")] if callable(value) else []
    if _is_a(value, FunctionType):
        # A decorator without `functools.wraps` has the function only in its closure.
        cells = [gc.get_referents(cell) for cell in value.__closure__ or ()]
        found += [each for cell in cells for each in cell if _is_a(each, FunctionType)]
    return found
