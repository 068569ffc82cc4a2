"""StateClasses: the classes that a state of dataclasses can contain.

The type hints only name the classes. The type of each value decides how it is written. Decoding by
the hints would silently change ordinary states: an `int` in a field for floats, a subclass, or the
zone of a time. `state_machine/values.py` defines the *parts* of a value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import MISSING, Field, fields, is_dataclass
from enum import Enum, Flag
from functools import cached_property, partial
from inspect import getmembers_static, isabstract
from types import MemberDescriptorType, NoneType, UnionType
from typing import Annotated, Any, Final, cast, get_args, get_origin, get_type_hints, is_typeddict

from raftify.errors import ConfigError
from raftify.state_machine.values import (
    COLLECTIONS,
    CONVERSIONS,
    FIELDS_SET,
    IMMUTABLE,
    PLAIN,
    generic_origin,
    is_field_info,
    is_marker,
    is_model,
    library_attributes,
    model_hints,
)

_LOCAL_ADVICE: Final = "If it is no state, keep it in `local_attributes` of the state machine"
#: Since pydantic 2.10, a `default_factory` can take the other fields as its argument.
_TAKES_FIELDS: Final = "default_factory_takes_validated_data"
_DEFAULTDICT: Final = (
    "a defaultdict, which a read changes on one member only. Use a Counter, or a dict with "
    "`setdefault` and `get`"
)


class Unknown(str):
    """The text of an object in a snapshot, whose class this release does not have."""

    __slots__ = ()


class _SameName(ConfigError):
    """Two classes of the state have one name."""


class StateClasses:
    """The classes in the type hints of the dataclass `root`, whose `local` attributes are omitted.

    Attributes:
        names: the name of each type in a snapshot. That of `root` is empty, so it can be renamed.
        fields: for each class of the program, the names of its parts. An enum has one, "name".

    Raises:
        ConfigError: a snapshot cannot hold one of the classes.
    """

    def __init__(self, root: type, local: Collection[str]) -> None:
        self.root = root
        self._local = local
        kinds: list[type] = [*CONVERSIONS, *PLAIN]
        self.names = {kind: kind.__name__ for kind in kinds}
        self.fields: dict[type, list[str]] = {}
        self._splits = {kind: each.split for kind, each in CONVERSIONS.items()}
        self._add_class(root, "")

    def parts(self, value: object) -> Collection[Any]:
        """Return the parts of `value`, or raise ConfigError. Its text continues a path."""
        if (split := self._splits.get(type(value))) is not None:
            return split(value)
        if type(value) is defaultdict:
            raise ConfigError(f"is {_DEFAULTDICT}")
        if type(value) is Unknown:
            raise ConfigError(f"is {value:.60}, which this release does not have")
        raise ConfigError(
            f"is a {type(value).__name__}, which a snapshot cannot hold. Use a type from the "
            "manual, or a dataclass, a model or an enum that the type hints of the state name"
        )

    def _add_hint(self, hint: Any, place: str, seen: tuple[Any, ...] = ()) -> None:
        """Add the dataclasses and the enums in a type hint, with their subclasses."""
        kind = get_origin(hint) or hint
        inner = [*get_args(hint)[: 1 if kind is Annotated else None]]
        if is_typeddict(kind):
            inner += _hints_of(kind).values()
        elif isinstance(kind, Enum):  # in a `Literal`
            inner.append(type(kind))
        elif not isinstance(kind, type):  # such as a `NewType` or an alias
            inner += [getattr(kind, name, None) for name in ("__supertype__", "__value__")]
        elif is_dataclass(kind) or (issubclass(kind, Enum) and not issubclass(kind, Flag)):
            if kind not in self.names:
                self._add_class(kind, kind.__name__)
                inner += _subclasses(kind)
        elif is_model(kind):
            self._add_model(kind)
        elif isabstract(kind):
            inner += filter(is_dataclass, _subclasses(kind))
            self._add_model_subclasses(kind)
        elif kind is defaultdict:
            raise ConfigError(f"the type hint of {place} has {_DEFAULTDICT}")
        elif kind not in (*self.names, Any, object, UnionType, Annotated) and not is_marker(kind):
            raise ConfigError(
                f"the type hint of {place} has a {kind.__name__}, which a snapshot cannot hold. "
                f"Use a text or a dataclass. {_LOCAL_ADVICE}"
            )
        for each in inner:
            if each is not None and each not in seen:
                self._add_hint(each, place, (*seen, each))

    def _add_name(self, kind: type, name: str) -> None:
        if name in self.names.values():
            raise _SameName(f"two classes of the state have the name {name}: rename one")
        self.names[kind] = name

    def _add_model(self, kind: Any) -> None:
        if kind in self.names:
            return
        self._add_name(kind, kind.__name__)
        hints = model_hints(kind)
        _check_class_attributes(kind, {*hints, *library_attributes(kind)})

        def split(model: Any) -> list[Any]:
            values = vars(model)
            if values.keys() != hints.keys():  # `model_copy` and `model_construct` check nothing
                name = min(values.keys() ^ hints.keys())
                raise ConfigError(_no_field(name) if name in values else f"lacks `{name}`")
            return [*map(values.get, hints), tuple(sorted(model.model_fields_set))]

        self.fields[kind] = [*hints, FIELDS_SET]
        self._splits[kind] = split
        for name, hint in hints.items():
            self._add_hint(hint, f"{kind.__name__}.{name}")
        self._add_model_subclasses(kind)
        # `Page[Item]` is a subclass of `Page`, and `Page(items=...)` creates the latter.
        self._add_hint(generic_origin(kind), kind.__name__)

    def _add_model_subclasses(self, kind: type) -> None:
        """Add those that a snapshot can hold. A program derives others for its API or tables."""
        for subclass in filter(is_model, _subclasses(kind)):
            if generic_origin(subclass):
                continue  # pydantic creates it at its first use, so another process can lack it
            before = self.names.copy(), self.fields.copy(), self._splits.copy()
            try:
                self._add_model(subclass)
            except _SameName:
                raise  # the order of the imports would decide which class a restore creates
            except ConfigError:
                self.names, self.fields, self._splits = before

    def _add_class(self, kind: type, name: str) -> None:
        self._add_name(kind, name)
        if issubclass(kind, Enum):
            self.fields[kind] = ["name"]
            self._splits[kind] = lambda member: [member.name]
            return
        if not is_dataclass(kind) or cast("object", kind.__new__) is not object.__new__:
            raise ConfigError(f"{kind.__name__} needs `@dataclass`, and no built-in base class")
        local = self._local if kind is self.root else {"__orig_class__"}  # from `Box[int](1)`
        names = [field.name for field in fields(kind) if field.name not in local]
        allowed = {*names, *local}
        _check_class_attributes(kind, allowed)

        def split(value: object) -> list[Any]:
            if not allowed.issuperset(attributes := getattr(value, "__dict__", ())):
                raise ConfigError(_no_field(min({*attributes} - allowed)))
            return [getattr(value, each) for each in names]

        self.fields[kind] = names
        self._splits[kind] = split
        hints = _hints_of(kind)
        for each in names:
            self._add_hint(hints[each], f"{kind.__name__}.{each}")


def _subclasses(kind: type) -> list[type]:
    """`slots=True` creates a class twice. The later one counts."""
    found: list[type] = kind.__subclasses__()
    return [*{(each.__module__, each.__qualname__): each for each in found}.values()]


def _hints_of(kind: type) -> dict[str, Any]:
    try:
        return get_type_hints(kind)
    except NameError as error:
        raise ConfigError(
            f"the type hints of {kind.__name__} cannot be read ({error}): define or import that "
            "class at the top level of the module"
        ) from error


def _check_class_attributes(kind: type, allowed: Collection[str]) -> None:
    """Refuse an attribute of the class that can change. A name in upper case is a constant."""
    for name, value in getmembers_static(kind):
        is_exempt = name in allowed or name.isupper() or name.startswith(("__", "_abc_"))
        is_code = callable(value) or hasattr(value, "__get__") or isinstance(value, UnionType)
        is_constant = type(value) in IMMUTABLE or isinstance(value, Enum)
        stores_values = isinstance(value, cached_property | MemberDescriptorType)
        if not is_exempt and (stores_values or not (is_code or is_constant)):
            raise ConfigError(f"{kind.__name__} {_no_field(name)}. Write a constant in upper case")


def _no_field(attribute: str) -> str:
    return (
        f"has the attribute `{attribute}`, which is no field, so a snapshot would lose it. Declare "
        f"it with a type hint in a `@dataclass`. {_LOCAL_ADVICE}"
    )


def constant_defaults(kind: type) -> dict[str, Callable[[], Any]]:
    """Return a function for the default of each field, unless it comes from `time.time` or so."""
    if is_model(kind):
        infos = cast("Any", kind).model_fields
        return {FIELDS_SET: NoneType} | {
            name: partial(info.get_default, call_default_factory=True)
            for name, info in infos.items()
            if _is_constant_in_model(kind, info)
        }
    found = filter(_has_constant_default, fields(kind)) if is_dataclass(kind) else ()
    return {field.name: partial(_default_of, field) for field in found}


def _default_of(field: Field[Any]) -> Any:
    if is_field_info(field.default):
        return cast("Any", field.default).get_default(call_default_factory=True)
    return field.default if field.default_factory is MISSING else field.default_factory()


def _has_constant_default(field: Field[Any]) -> bool:
    if is_field_info(field.default):
        return _is_constant_info(field.default)
    if field.default_factory is MISSING:
        return field.default is not MISSING
    return _is_constant_factory(field.default_factory)


def _is_constant_in_model(kind: Any, info: Any) -> bool:
    return not kind.model_config.get("validate_default") and _is_constant_info(info)


def _is_constant_info(info: Any) -> bool:
    """`info` is a `FieldInfo`. Its default does not count if a validator or a field affects it."""
    if info.is_required() or info.validate_default or getattr(info, _TAKES_FIELDS, False):
        return False
    return info.default_factory is None or _is_constant_factory(info.default_factory)


def _is_constant_factory(factory: Any) -> bool:
    if is_model(factory):
        return all(_is_constant_in_model(factory, info) for info in factory.model_fields.values())
    if is_dataclass(factory):
        return all(map(_has_constant_default, fields(factory)))
    return isinstance(factory, type) or isinstance(factory(), tuple(COLLECTIONS))
