"""Definition: the fields, indexes, commands and queries of a `State` class.

The definition is built once for each class, when the class is defined. If a type hint names a class
that is defined later, it is built at the first use. It has the codecs of the fields and methods
(`values/`), the periods of the periodic commands, and the shape: the description of the fields that
the store keeps. `method_of` finds the command or query for a function such as `Bank.deposit`.

A class that cannot be replicated raises ConfigError before it has stored any data. Examples are a
class with `__init__` or `@dataclass`, a mutable attribute that is neither a field nor marked as a
constant, a method that overrides a command without a decorator, and a name that two unrelated base
classes define.

`%autoreload` of IPython changes classes and functions in place. It gives the old `Bank.deposit` the
`Marker` of the new one, and can give the old class the definition of the new one. So a method is
identified by its current marker, and `definition_of` builds the definition again if the markers of
the class have changed. An older node or instance raises ConfigError for a reloaded method.

The definition also replaces each field of the class by a descriptor, `_Attribute`. The first use of
`self.deposits` in a command calls this descriptor, which lets the transaction load the value, or a
`Table` object, into the `__dict__` of the instance. Later uses find the value there, at the speed
of a normal attribute.
"""

from __future__ import annotations

import copy
import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from types import FunctionType
from typing import Any, Final, Literal, get_origin

from raftify.errors import ConfigError
from raftify_objects.shapes.shape import Shape, fields_of
from raftify_objects.state.environment import ClassEnvironment
from raftify_objects.state.jobs.periods import Cron
from raftify_objects.state.tables.index import Index
from raftify_objects.state.tables.index_definition import (
    IndexDeclaration,
    IndexDefinition,
    declarations_of,
    indexes_of,
)
from raftify_objects.state.tables.table import Table
from raftify_objects.store.jobs import MAX_NAME_BYTES
from raftify_objects.values.forms.aliases import class_name
from raftify_objects.values.forms.basic import Form
from raftify_objects.values.forms.classes import FieldName, check_constant
from raftify_objects.values.forms.resolution import is_generic
from raftify_objects.values.methods import Method

_NO_DEFAULT: Final = object()


@dataclass(frozen=True, slots=True, eq=False)
class Marker:
    """What `@command` or `@query` attaches to a method: the arguments of the decorator.

    Attributes:
        function: the user's function.
        wrapper: replaces `function` in the class. It passes a direct call to the transaction.
        internal: None if the overridden command decides.
    """

    kind: Literal["command", "query"]
    function: Callable[..., Any]
    wrapper: Callable[..., Any]
    raises: tuple[type[Exception], ...]
    time_limit: float | None
    every: timedelta | Cron | None
    internal: bool | None


class Definition:
    """The fields, commands and queries of the class `kind`.

    Raises:
        ConfigError: the class cannot be replicated.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.name: str = kind.__name__
        self.environment: ClassEnvironment = kind._raftify_environment
        _check_not_a_dataclass(kind)
        declarations = declarations_of(kind, Index)
        self.fields = fields_of(kind, Table, declarations)
        self.indexes = indexes_of(kind, declarations, self.fields)
        #: The indexes of each table that has some. Two names for one identity share their entries.
        self.table_indexes: dict[str, list[IndexDefinition]] = {}
        for index in {each.identity: each for each in self.indexes.values()}.values():
            self.table_indexes.setdefault(index.table.name, []).append(index)
        self.update_shape()
        #: The subclasses of `Migration`, which cannot be imported here.
        self.migrations: tuple[Any, ...] = kind._raftify_migrations
        for migration in self.migrations:
            migration._raftify_check()
        #: True if a field or a table has a limit such as `Field(ge=0)`.
        self.has_limits = any(field.codec.limited_form for field in self.fields.values())
        self.commands: dict[str, Method] = {}
        self.queries: dict[str, Method] = {}
        #: The times of the periodic commands.
        self.periods: dict[str, timedelta | Cron] = {}
        #: Gets the exception of each failed timer. A test tool sets it in its copy of the
        #: definition.
        self.on_timer_error: Callable[[BaseException], None] | None = None
        #: Transactions also run the checks that are too slow for a node; see `for_tests`.
        self.is_for_tests = False
        #: The method for each marker, including the overridden ones of base classes.
        self._methods: dict[Marker, Method] = {}
        for name in dict.fromkeys(n for base in reversed(kind.__mro__) for n in vars(base)):
            if name not in self.fields and not name.startswith(("__", "_raftify", "_abc_")):
                self._add(name, [base for base in kind.__mro__ if name in vars(base)])
        for name in (*self.fields, *self.indexes, *self.commands, *self.queries):
            _check_one_origin(kind, name)
        for name in self.fields:
            self._install(name)
        self._members = _members_of(kind)

    def update_shape(self) -> None:
        """Compute `shape`. `@StoredAs` needs this again, because it runs after the definition."""
        kind = self.kind
        bases = [base for base in kind.__mro__ if "_raftify_definition" in vars(base)]
        classes = [class_name(base) or base.__name__ for base in bases]
        indexes = {index.identity: index.keys.layout for index in self.indexes.values()}
        migrations = {
            each._raftify_version: class_name(each) or each.__name__
            for each in kind._raftify_migrations
        }
        self.shape = Shape.of(classes, self.fields, kind._raftify_version, indexes, migrations)

    def method_of(self, function: object) -> Method | None:
        """Return the method for a function that a caller passes, such as `Bank.deposit`, or None.

        The function of a base class selects the method that overrides it.

        Raises:
            ConfigError: the function is a newer or older version of a method of this class.
        """
        marker = _own_marker(function)
        if marker is None:
            return None
        method = self._methods.get(marker)
        if method is None:
            for known in self._methods:
                is_updated = _own_marker(known.wrapper) is marker
                if is_updated or _full_name(known.wrapper) == _full_name(function):
                    raise self.reloaded()
        return method

    def reloaded(self) -> ConfigError:
        """Return the error for an object that has another version of the class than its caller."""
        return ConfigError(
            f"{self.name} was reloaded or defined again, and this object has another version of "
            "it: import the class again, and create a new node, client, instance or MemoryCluster"
        )

    def is_outdated(self) -> bool:
        """Return True if a reload has changed the methods or the fields of the class in place."""
        return self._members != _members_of(self.kind)

    def classes(self) -> list[type]:
        """Return the State class, and the classes in its records."""
        owners = (owner for field in self.fields.values() for owner in field.codec.owners)
        return [self.kind, *owners]

    def is_migrated(self, field: FieldName, version: int) -> bool:
        """Return True if a migration above `version` can write `field` in the stored records."""
        places = {own.stored_name for own in self.fields.values() if own.codec.own_fields([field])}
        return any(
            field.name in layout.parts
            for migration in map(definition_of, self.migrations)
            if migration.shape.version > version
            for written in migration.fields.values()
            if written.stored_name in places
            for layout in written.codec.layouts
        )

    def for_tests(self) -> Definition:
        """Return a copy for a test tool, with more checks (`checks.py`).

        Its commands compare the attributes of `classes`, and fail at an external effect.
        """
        definition = copy.copy(self)
        definition.is_for_tests = True
        return definition

    def hinted_types(self) -> list[type]:
        """Return the classes in the hints of the fields and parameters, at any depth."""
        forms = [field.codec.form for field in self.fields.values()]
        forms += [method.arguments for method in (self.commands | self.queries).values()]
        return _types_in(forms)

    def check_thread(self) -> None:
        """Raise ConfigError if this thread has decimal settings that the class would not get."""
        self.environment.check_thread(self.hinted_types)

    def _add(self, name: str, owners: list[type]) -> None:
        """Add the attribute `name` if it is a command or query. Otherwise check that it is allowed.

        Args:
            owners: the classes that define the attribute, in method resolution order.
        """
        value, *overridden = [vars(owner)[name] for owner in owners]
        label, marker = f"{self.name}.{name}", _marker_of(value)
        is_each = type(value) is FunctionType and "_raftify_each" in vars(value)
        if is_each and not hasattr(self.kind, "_raftify_drops"):
            raise ConfigError(f"{label} would never run: @each marks a method of a Migration")
        if marker is None:
            if inherited := next(filter(None, map(_marker_of, overridden)), None):
                raise ConfigError(
                    f"{label} overrides a {inherited.kind}: add @{inherited.kind} to it, too"
                )
            check_constant(owners[0], name, value)
            return
        if _own_marker(value) is None:
            raise ConfigError(f"@{marker.kind} must be the first decorator of {label}")
        version = self.shape.version
        method = Method(
            marker.function,
            marker.kind,
            label,
            marker.raises,
            marker.time_limit,
            self.kind,
            version,
            self.is_migrated,
        )
        method.is_internal = marker.kind == "command" and _is_internal([value, *overridden])
        if marker.kind == "command" and len(name.encode()) > MAX_NAME_BYTES:
            raise ConfigError(f"the name of a command can have at most {MAX_NAME_BYTES} bytes")
        (self.commands if marker.kind == "command" else self.queries)[name] = method
        if marker.every is not None:
            self.periods[name] = marker.every
        self._methods.update(
            dict.fromkeys(filter(None, map(_own_marker, (value, *overridden))), method)
        )

    def _install(self, name: str) -> None:
        """Replace the default of the field `name` in the class by a descriptor that loads it."""
        default = inspect.getattr_static(self.kind, name, _NO_DEFAULT)
        if not isinstance(default, _Attribute):
            setattr(self.kind, name, _Attribute(name, default))


class _Attribute:
    """The descriptor of a field. It loads the value at its first use in a transaction.

    It has no `__set__`. So Python prefers the loaded value in the `__dict__` of the instance, and
    does not call the descriptor again.
    """

    def __init__(self, name: str, default: object) -> None:
        self._name, self._default = name, default

    def __get__(self, state: Any, owner: type | None = None) -> object:
        if state is not None:
            return state._raftify_transaction.load(self._name)
        if self._default is not _NO_DEFAULT:
            return self._default
        definition = vars(owner).get("_raftify_definition")
        if definition is not None and definition.kind is not owner:
            # `%autoreload` is updating this old class, and an exception would stop it.
            return self
        raise AttributeError(f"the field `{self._name}` has a value only in an instance")


def definition_of(kind: Any) -> Definition:
    """Return the definition of a `State` class, or raise ConfigError.

    The definition is built now if a type hint named a class that did not exist earlier, or if a
    reload has changed the class.
    """
    # `Repository[User]` is no class. It gets the same advice as `Repository`.
    kind = get_origin(kind) or kind
    if not isinstance(kind, type) or "_raftify_definition" not in vars(kind):
        raise ConfigError(f"expected a subclass of raftify_objects.State, not {kind!r:.60}")
    # `@dataclass` runs after `__init_subclass__`, so the first check has not seen its `__init__`.
    _check_not_a_dataclass(kind)
    definition: Definition | None = vars(kind)["_raftify_definition"]
    if definition is not None and definition.kind is not kind:
        return definition_of(definition.kind)  # a reload has replaced the class
    if definition is None or definition.is_outdated():
        if is_generic(kind):
            name = kind.__name__
            raise ConfigError(
                f"{name} is generic, so the types of its records are unknown: derive a class that "
                f"names them, as in `class Users({name}[User])`"
            )
        state: Any = kind
        state._raftify_definition = None  # the class refuses new descriptors while it has one
        definition = Definition(kind)
        state._raftify_definition = definition
    return definition


def _types_in(outer_forms: list[Form]) -> list[type]:
    """Return the classes in these forms, at any depth."""
    forms = [*outer_forms]

    def add(form: Form) -> int:
        if form not in forms:
            forms.append(form)
        return 0

    for form in forms:  # the list grows in this loop
        form.unwrap().layout(add)
    return [kind for form in forms for kind in form.unwrap().types]


def is_replaced(kind: type) -> bool:
    """Return True if the module of `kind` now has another class with its name."""
    current: object = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        current = getattr(current, name, None)
    return isinstance(current, type) and current is not kind


def _members_of(kind: type) -> list[object]:
    """Return the descriptors of the fields and indexes and the markers, also of the bases."""
    values = [value for base in kind.__mro__[:-1] for value in vars(base).values()]
    descriptors = [value for value in values if type(value) in (_Attribute, IndexDeclaration)]
    return [*descriptors, *filter(None, map(_own_marker, values))]


def _own_marker(function: object) -> Marker | None:
    """Return the marker of a function that `@command` or `@query` has returned, or None.

    Another decorator above them can copy the marker, but its function has other code.
    """
    if type(function) is not FunctionType:
        return None
    marker: Marker | None = getattr(function, "_raftify_marker", None)
    return marker if marker is not None and marker.wrapper.__code__ is function.__code__ else None


def _full_name(function: Any) -> tuple[str, str]:
    return function.__module__, function.__qualname__


def _marker_of(value: object) -> Marker | None:
    """Return the marker of a class attribute, also below `@property` or `@classmethod`, or None."""
    inner = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
    marker = getattr(inner, "_raftify_marker", None)
    return marker if isinstance(marker, Marker) else None


def _is_internal(definitions: list[object]) -> bool:
    """Return the first choice among a command and those that it overrides.

    So a subclass does not open an internal command to clients by mistake.
    """
    for marker in filter(None, map(_marker_of, definitions)):
        if marker.internal is not None:
            return marker.internal
    return False


def _check_one_origin(kind: type, name: str) -> None:
    """Raise ConfigError if two unrelated base classes define the field, command or query `name`.

    The store and the calls know only the name. So two tables would be one, and a call of
    `Cache.clear` would run `Sessions.clear`. Two classes may override a name of their common base.
    """
    owners = [base for base in kind.__mro__ if _defines(base, name)]
    origins = [base for base in owners if set(owners).isdisjoint(base.__mro__[1:])]
    if len(origins) > 1:
        first, second = (base.__name__ for base in origins[:2])
        raise ConfigError(
            f"{kind.__name__} inherits `{name}` from both {first} and {second}, and one would "
            "replace the other: rename one of them. If both mean the same, define it in a common "
            "base class"
        )


def _defines(base: type, name: str) -> bool:
    """Return True if the body of `base` has a hint or a method with this name.

    An interface only requires the name, and a value without a hint only sets a default.
    """
    value = vars(base).get(name)
    if vars(base).get("_is_protocol") or getattr(value, "__isabstractmethod__", False):
        return False
    return inspect.isfunction(value) or name in inspect.get_annotations(base)


def _check_not_a_dataclass(kind: Any) -> None:
    if kind.__init__ is not object.__init__ or hasattr(kind, "__post_init__"):
        raise ConfigError(
            f"{kind.__name__} cannot have @dataclass, `__init__` or `__post_init__`, because its "
            "fields are in the store: give them defaults, and add other data with a command"
        )
