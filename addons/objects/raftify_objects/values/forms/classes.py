"""Forms of values with named fields: dataclasses, pydantic models, named tuples and typed dicts.

A form checks the values of one type, and converts them to plain data for MessagePack and back
(`basic.py`). Here the plain data is a map from the stored names of the fields to their values. The
arguments of a call use such a form, too. `hints.py` finds the fields of a class, and `generated.py`
has the loop over them.

A decoded instance is built without its constructor. `__post_init__` and validators have run when it
was created, and a second run can change it: a validator that converts euros to cents would turn the
stored 200 into 20,000.

The writer and the reader can be different releases, so a map can lack a field or have an unknown
one. The `Purpose` of the form decides what happens then: a missing field gets its default, and a
record or a result ignores an unknown field. An argument is stricter. For example, release 2 adds
`note: str = ""` to `Order`. It reads an old record with the default "". A caller with release 2
sends an order to a leader with release 1. If `note` has its default, the caller lists it under
`IGNORABLE`, and the leader ignores it. Otherwise the leader refuses the call, because it would lose
the note. In both directions, the reader can collect the names that only one release has
(`DIFFERENCES`), so that no stored value is reset (`state/tables/callers.py`).

Invariants:

- Reading a record runs no constructor, no validator, and no default factory of a field. So a
  missing field of a record needs a constant default: one that is equal in each process.
- The validators of an argument run again on the member, because the caller can have another
  release. They get a copy: they can refuse the argument, but cannot change it. They do not run for
  the stored arguments of a job, or for a plain dataclass with an `InitVar`.
- An attribute that is not a field would be lost, so encoding its instance raises Mismatch. The
  value of a `cached_property` is the exception. For the same reason, `check_constant` refuses a
  mutable class attribute of a record's class with ConfigError.
- The order of the fields in the class has no effect on the bytes of a record. A typed dict is a
  dict, so it keeps the order of its keys.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Hashable, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass, fields
from datetime import tzinfo
from enum import Enum
from functools import cached_property
from inspect import get_annotations
from logging import Logger
from types import MappingProxyType, MemberDescriptorType
from typing import Any, Final, NamedTuple

from raftify.errors import ConfigError
from raftify.errors.arguments import signature_of
from raftify_objects.values.forms.aliases import class_name
from raftify_objects.values.forms.basic import (
    IS_STORED,
    Form,
    Mismatch,
    TypeLayout,
    Violation,
    pack,
    wire_of,
)
from raftify_objects.values.forms.budget import BUDGET
from raftify_objects.values.forms.generated import (
    FieldReader,
    FieldWriter,
    field_reader,
    field_writer,
)
from raftify_objects.values.forms.pydantic_types import ModelCheck

MISSING: Final[Any] = object()
#: A key of the map that is not a field. It lists the fields of a pydantic model that are not in
#: `model_fields_set`. An extra value is listed as `EXTRA`, a dot and its name.
UNSET: Final = 0
#: Another such key. It lists the fields of an argument that have their default. A leader that lacks
#: one of these fields can ignore it.
IGNORABLE: Final = 1
#: Another such key. It lists the optional keys that a typed dict in an argument or a result does
#: not contain. A missing key that is not listed is unknown to the writer's release.
ABSENT: Final = None
#: A key of the map with all arguments: the version of the caller's class, unless it is 1.
VERSION: Final = 2
#: Another key of that map. It lists the fields that the objects in the JSON of a call have lacked,
#: each as the two parts of its `FieldName` with a line break between them.
OMITTED: Final = 3
#: The name of the field for the extra values of a model.
EXTRA: Final = "__pydantic_extra__"

#: The attributes in which pydantic keeps the contents of a model.
_MODEL_SLOTS: Final = ("__dict__", "__pydantic_fields_set__", EXTRA, "__pydantic_private__")
_set: Final = object.__setattr__


class Purpose(Enum):
    """Decides what happens with fields that only one of two releases has."""

    #: An unknown field is ignored, and a missing one needs a constant default.
    RECORD = 1
    #: An unknown field is an error unless it has its default. Validators run on a copy.
    ARGUMENT = 2
    #: An unknown field is ignored, and a missing one can have any default.
    RESULT = 3


class Difference(Enum):
    """Says which of two releases lacks a field or a parameter."""

    #: The writer lacks this field of an object, so the reader has used the default.
    MISSING = 1
    #: The reader lacks it, and has ignored it because the writer has passed the default.
    IGNORED = 2
    #: The JSON of a call lacks this field of an object, so pydantic has used the default.
    OMITTED = 3


class FieldName(NamedTuple):
    """A field of a class of this release. Equal names in two classes are different fields.

    Attributes:
        owner: the full name of the class.
        name: the stored name of the field.
    """

    owner: str
    name: str

    @classmethod
    def of(cls, owner: type, name: str) -> FieldName:
        return cls(f"{owner.__module__}.{owner.__qualname__}", name)


#: Collects each difference in a call or a result, with its field. The first difference in a call
#: creates the set, so that a call of the same release pays nothing. Each transaction has a new
#: context, and so begins without a set.
DIFFERENCES: Final = ContextVar[set[tuple[Difference, FieldName]] | None](
    "raftify.differences", default=None
)


@dataclass(slots=True)
class Attribute:
    """A field of a class, or a parameter.

    Attributes:
        factory: returns the default.
        is_constant: `factory` returns the same value in each process.
        is_optional: a typed dict can lack this key.
        default: the plain data of a constant default, or MISSING.
    """

    name: str
    stored_name: str
    form: Form
    factory: Callable[[], Any] | None = None
    is_constant: bool = False
    is_optional: bool = False
    default: Any = MISSING


class FieldsForm(Form):
    """The form of the arguments of a call.

    A subclass supports a kind of class with `take_apart`, `build` and `validate`.
    """

    kind = "class"
    wires = (dict,)
    is_immutable = False
    # A field can refer to this form before the other fields are known.
    may_have_limits = True

    def __init__(self, owner: Any, purpose: Purpose) -> None:
        self.owner, self.purpose = owner, purpose
        self.label, self.tag, self.types = owner.__name__, class_name(owner), (dict,)
        self.attributes: list[Attribute] = []
        #: True after the form has read a map with a missing or an unknown field; see
        #: `Codec.changed`. It never becomes False again.
        self.has_read_other_fields = False
        self._is_record = purpose is Purpose.RECORD
        #: `read` calls `validate`. This is True only for arguments.
        self.validates = False

    def define(self, attributes: list[Attribute]) -> None:
        """Set the fields. This follows `__init__`, because a field can refer to this form."""
        self.attributes = attributes
        self._by_name = {a.name: a for a in attributes}
        self._names = {*self._by_name}
        self._keys = {UNSET, IGNORABLE, ABSENT, *(a.stored_name for a in attributes)}
        # The order of the fields in the class must have no effect on the bytes of a record.
        self._sorted = sorted(attributes, key=lambda a: a.stored_name)
        # Generating a function takes about a millisecond, and a program uses only some of its
        # forms. So the first call does it.
        self._write_fields: FieldWriter = self._generate_and_write
        self._read_fields: FieldReader = self._generate_and_read
        #: The fields that `write` can list under `IGNORABLE`. Only an argument has them.
        self._with_default: list[Attribute] = []
        self._mutable = [(a.name, a.form) for a in attributes if not a.form.is_immutable]
        self._limited = [(a.name, a.form) for a in self._sorted if a.form.may_have_limits]
        self._python_names = {a.stored_name: a.name for a in attributes}

    def encode_defaults(self) -> None:
        """Encode the constant defaults. All forms of the hint must be defined.

        A default that does not match its hint does not count as constant.
        """
        for attribute in self.attributes:
            if attribute.factory and attribute.is_constant:
                try:
                    plain = attribute.form.write(attribute.factory(), 0)
                except Mismatch:
                    continue
                attribute.default = plain
        if self.purpose is Purpose.ARGUMENT:
            self._with_default = [a for a in self.attributes if a.default is not MISSING]

    def take_apart(self, value: Any) -> dict[str, Any]:
        """Return the attributes of an instance by their Python names."""
        values: dict[str, Any] = value
        return values

    def build(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        """Return an instance with `values`, which were read from the map `plain`."""
        return values

    def validate(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        """Run the validators of the class on `values`, and return the instance that they give."""

    def write(self, value: Any, depth: int) -> Any:
        if type(value) not in self.types:
            raise self.wrong(value)
        values = self.take_apart(value)
        plain = self._write_fields(values, depth)
        if len(values) != len(plain):
            self._check_names(values)
        if self._with_default:
            same = [a.stored_name for a in self._with_default if _has_default(a, plain)]
            if same:
                plain[IGNORABLE] = same
        return plain

    def _generate_and_write(self, values: dict[str, Any], depth: int) -> dict[Any, Any]:
        triples = [(a.name, a.stored_name, a.form) for a in self._sorted]
        self._write_fields = field_writer(triples, self._write_missing)
        return self._write_fields(values, depth)

    def _write_missing(self, name: str) -> None:
        if not self._by_name[name].is_optional:
            raise Mismatch("the field has no value")

    def _check_names(self, values: dict[str, Any]) -> None:
        """Raise Mismatch for an attribute that is not a field, unless it is only a cache."""
        for name in sorted(map(str, values.keys() - self._names)):
            is_cache = isinstance(getattr(self.owner, name, None), cached_property)
            if not is_cache and name != "__orig_class__":
                problem = f"{self.label} has no such field, so it cannot be stored: declare it"
                raise Mismatch(problem).inside(f".{name}")

    def read(self, plain: Any, depth: int) -> Any:
        if type(plain) is not dict:
            # The data can have a tag, if the hint is a union in the release that wrote it.
            if wire_of(plain) != self.tag.encode() or type(plain[1]) is not dict:
                raise self.unreadable(plain)
            plain = plain[1]
        values, is_complete = self._read_fields(plain, depth)
        if not is_complete or len(plain) - (UNSET in plain) != len(values):
            self._check_unknown(plain, is_complete=is_complete)
        if self.validates and not IS_STORED.get():
            try:
                self.validate(self._copy_fields(values), plain)
            except Exception as error:  # noqa: BLE001 - a validator can raise any
                raise Violation(
                    f"{self.label} does not accept its fields: {error}. The member runs the "
                    "validators again, so they must accept their own result"
                ) from None
        return self.build(values, plain)

    def _generate_and_read(self, plain: dict[Any, Any], depth: int) -> tuple[dict[str, Any], bool]:
        triples = [(a.name, a.stored_name, a.form) for a in self.attributes]
        self._read_fields = field_reader(triples, self._read_missing)
        return self._read_fields(plain, depth)

    def _copy_fields(self, values: dict[str, Any]) -> dict[str, Any]:
        """Like `copy`, for the attributes of an instance by their Python names."""
        copied = values.copy()
        for name, form in self._mutable:
            if name in values:
                copied[name] = form.copy(values[name])
        return copied

    def check_limits(self, value: Any) -> None:
        values = self.take_apart(value)
        for name, form in self._limited:
            if name in values:
                form.check_limits(values[name])

    def _read_missing(self, name: str, values: dict[str, Any]) -> None:
        """Put the default of a field that the map lacks into `values`, or raise Mismatch."""
        attribute = self._by_name[name]
        if budget := BUDGET.get():
            budget.spend_values(1)
        # An omitted parameter only gets its default. A typed dict notes its optional keys itself.
        if not self._is_record and type(self) is not FieldsForm and not attribute.is_optional:
            self._note(Difference.MISSING, [attribute.stored_name])
        if attribute.default is not MISSING:
            values[name] = attribute.form.read(attribute.default, 0)
        elif attribute.factory and self.purpose is not Purpose.RECORD:
            values[name] = attribute.factory()
        elif not attribute.is_optional:
            raise Mismatch("the value is missing, and has no constant default")

    def _check_unknown(self, plain: dict[Any, Any], *, is_complete: bool) -> None:
        """Note if another release has written the map. Refuse an unknown field of an argument."""
        if self._is_record and self.has_read_other_fields:
            return  # a scan of old records comes here for each one
        unknown = plain.keys() - self._keys
        if unknown or not is_complete:
            self.has_read_other_fields = True
        if unknown and self.purpose is Purpose.ARGUMENT:
            if refused := unknown - {*listed(plain, IGNORABLE)}:
                name = f".{min(map(str, refused)):.60}"
                raise Mismatch("this release does not have it").inside(name)
            self._note(Difference.IGNORED, unknown)

    def _note(self, difference: Difference, names: Collection[str]) -> None:
        """Add `names` to `DIFFERENCES`."""
        differences = DIFFERENCES.get()
        if differences is None and names and self.purpose is Purpose.ARGUMENT:
            differences = set()
            DIFFERENCES.set(differences)
        if differences is not None and self.purpose is not Purpose.RECORD:
            differences.update((difference, FieldName.of(self.owner, name)) for name in names)

    def fits(self, plain: Any) -> bool:
        if type(plain) is not dict:
            return False
        required = {a.stored_name for a in self.attributes if not a.factory and not a.is_optional}
        return required <= plain.keys() and plain.keys() - listed(plain, IGNORABLE) <= self._keys

    def layout(self, position: Callable[[Form], int]) -> TypeLayout:
        return TypeLayout(
            self.kind,
            {a.stored_name: position(a.form) for a in self._sorted},
            defaults={
                a.stored_name: b"" if a.is_optional else pack(a.default)
                for a in self._sorted
                if a.is_optional or a.default is not MISSING
            },
        )


class TypedDictForm(FieldsForm):
    """A typed dict. Its map has the order of the value's keys, which iteration and JSON show."""

    def define(self, attributes: list[Attribute]) -> None:
        super().define(attributes)
        self._stored_names = {a.name: a.stored_name for a in attributes}

    def write(self, value: Any, depth: int) -> Any:
        plain = super().write(value, depth)
        ordered: dict[str | None, Any] = {
            name: plain[name] for name in map(self._stored_names.__getitem__, value)
        }
        if self.purpose is not Purpose.RECORD and len(ordered) < len(self.attributes):
            ordered[ABSENT] = sorted(self._python_names.keys() - ordered.keys())
        return ordered

    def _check_unknown(self, plain: dict[Any, Any], *, is_complete: bool) -> None:
        super()._check_unknown(plain, is_complete=is_complete)
        if self.purpose is not Purpose.RECORD:
            absent = {*listed(plain, ABSENT)}
            self._note(Difference.MISSING, self._python_names.keys() - plain.keys() - absent)
            self._note(Difference.IGNORED, absent - self._python_names.keys())

    def build(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        names = [self._python_names[key] for key in plain if key in self._python_names]
        return {name: values[name] for name in names}


class NamedTupleForm(FieldsForm):
    """The form of a named tuple."""

    def __init__(self, owner: Any, purpose: Purpose) -> None:
        super().__init__(owner, purpose)
        self.types = (owner,)

    def define(self, attributes: list[Attribute]) -> None:
        super().define(attributes)
        self.is_immutable = not self._mutable

    def take_apart(self, value: Any) -> dict[str, Any]:
        # An instance of a subclass can have attributes, which `write` refuses.
        return dict(zip(value._fields, value, strict=True), **getattr(value, "__dict__", {}))

    def build(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        return tuple.__new__(self.owner, values.values())


class DataclassForm(FieldsForm):
    """A dataclass. A frozen one counts as mutable, too, because `object.__setattr__` changes it."""

    def __init__(self, owner: Any, purpose: Purpose) -> None:
        super().__init__(owner, purpose)
        self.types = (owner,)
        # A class with empty `__slots__` has no `__dict__` either.
        self._has_slots = not owner.__dictoffset__ or bool(_slots_of(owner))
        #: The fields with `init=False`. Such a field can have its default only in the class.
        self._computed = {field.name for field in fields(owner) if not field.init}
        self._reads_attributes = self._has_slots or bool(self._computed)
        # Optimized: `setattr` is faster, but would run a `__setattr__` of the class.
        self._set: Callable[..., None] = setattr if owner.__setattr__ is _set else _set
        self._is_pydantic = hasattr(owner, "__pydantic_validator__")
        self._check = ModelCheck(owner)
        if purpose is Purpose.RECORD:
            _check_class_attributes(owner.__mro__, owner.__dataclass_fields__)

    def define(self, attributes: list[Attribute]) -> None:
        super().define(attributes)
        #: The fields, and the other slots, whose values `write` refuses.
        self._readable = [*self._by_name, *_slots_of(self.owner) - self._names]
        if self.purpose is Purpose.ARGUMENT:
            self._parameters = signature_of(self.owner).parameters
            # `validate` runs `__post_init__` by calling the constructor. That is impossible with an
            # `InitVar`, whose value is not stored.
            takes_fields = self._parameters.keys() <= self._names
            has_checks = hasattr(self.owner, "__post_init__") and takes_fields
            self.validates = self._is_pydantic or has_checks

    def take_apart(self, value: Any) -> dict[str, Any]:
        values: dict[str, Any] = getattr(value, "__dict__", {})
        if self._reads_attributes:
            values = values.copy()
            for name in self._readable:
                if (item := getattr(value, name, MISSING)) is not MISSING:
                    values[name] = item
        return values

    def build(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        instance = object.__new__(self.owner)
        if self._has_slots:
            assign = self._set
            for name, value in values.items():
                assign(instance, name, value)
        else:
            _set(instance, "__dict__", values)
        return instance

    def copy(self, value: Any) -> Any:
        if type(value) is self.owner and (values := self.take_apart(value)).keys() == self._names:
            return self.build(self._copy_fields(values), {})
        return deepcopy(value)

    def validate(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        if self._is_pydantic:
            given = [a.name for a in self.attributes if not _has_default(a, plain)]
            return self._check.run({name: values[name] for name in given}, {})
        return self.owner(**{name: values[name] for name in self._parameters})


class ModelForm(FieldsForm):
    """A pydantic model.

    The instance is built by hand, because `model_construct` would run `model_post_init` and default
    factories.

    Args:
        private: returns the private attributes that have a constant default. They are not stored,
            so an instance with other private values cannot be written.
    """

    def __init__(self, owner: Any, purpose: Purpose, private: Callable[[], dict[str, Any]]) -> None:
        super().__init__(owner, purpose)
        # `Page(items=[1])` is valid for `Page[int]`, and pydantic regards both as equal.
        origin = owner.__pydantic_generic_metadata__["origin"]
        self.types = (owner, origin) if origin else (owner,)
        self._check = ModelCheck(owner)
        self._private = private if owner.__private_attributes__ else None
        self._is_root = owner.__pydantic_root_model__
        # Optimized: the descriptors are faster than `object.__setattr__`, which looks for them.
        self._setters = [_setter(owner, name) for name in _MODEL_SLOTS]
        self.validates = purpose is Purpose.ARGUMENT
        if purpose is Purpose.RECORD:
            # pydantic checks the attributes of its models, but not those of their other bases.
            mixins = [b for b in owner.__mro__ if not hasattr(b, "__pydantic_root_model__")]
            _check_class_attributes(mixins, {*owner.model_fields, *owner.__private_attributes__})

    def define(self, attributes: list[Attribute]) -> None:
        super().define(attributes)
        #: The names of the fields without `EXTRA`, in Python and in the map.
        self._declared = self._names - {EXTRA}
        self._stored = {a.stored_name for a in attributes if a.name != EXTRA}
        self._allows_extra = EXTRA in self._names
        #: The stored names of the fields of an argument that a leader can ignore if they are unset.
        self._generated: set[str] = set()

    def encode_defaults(self) -> None:
        super().encode_defaults()
        if self.purpose is Purpose.ARGUMENT:
            # An unset field without a constant default has a value from its factory. With a
            # constant default, the comparison in `FieldsForm.write` decides, because an unset list
            # can have been changed in place. `model_construct` can leave a required field unset,
            # but the program chose it.
            self._generated = {
                a.stored_name
                for a in self.attributes
                if a.default is MISSING
                and a.name != EXTRA
                and not self.owner.__pydantic_fields__[a.name].is_required()
            }

    def take_apart(self, value: Any) -> dict[str, Any]:
        if self._private and value.__pydantic_private__ != (initial := self._private()):
            found = value.__pydantic_private__ or {}
            names = [n for n in (*found, *initial) if found.get(n, ...) != initial.get(n, ...)]
            if names:
                problem = "a private attribute is not stored: make it a field"
                raise Mismatch(problem).inside(f".{names[0]}")
        values: dict[str, Any] = value.__dict__
        extra = value.__pydantic_extra__
        if self._allows_extra:
            return values | {EXTRA: extra}
        # `model_validate(extra="allow")` gives extra values to any model, which `write` refuses.
        return values | extra if extra else values

    def write(self, value: Any, depth: int) -> Any:
        plain = FieldsForm.write(self, value, depth)  # optimized: `super()` is slower
        given = value.__pydantic_fields_set__
        if self._allows_extra or not self._declared.issubset(given):
            self._list_unset(value, given, plain)
        return plain

    def _list_unset(self, value: Any, given: set[str], plain: dict[Any, Any]) -> None:
        """Add `UNSET` to the map, and for an argument also the generated values to `IGNORABLE`."""
        unset = [a.stored_name for a in self._sorted if a.name not in given and a.name != EXTRA]
        if extra := value.__pydantic_extra__:
            unset += [f"{EXTRA}.{name}" for name in extra if name not in given]
        if unset:
            plain[UNSET] = unset
            if self._generated and (ignorable := [n for n in unset if n in self._generated]):
                plain[IGNORABLE] = [*plain.get(IGNORABLE, ()), *ignorable]

    def _given(self, plain: dict[Any, Any]) -> set[str]:
        """Return the names for `model_fields_set`: the fields in the map that are not unset."""
        names = self._declared.copy()
        if self.has_read_other_fields:  # otherwise the map has each field
            names.difference_update(map(self._python_names.get, self._stored - plain.keys()))
        if UNSET in plain:
            for name in listed(plain, UNSET):
                names.discard(self._python_names.get(name, ""))
        return names

    def build(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        given = self._given(plain)
        extra = values.pop(EXTRA, None) if self._allows_extra else None
        if extra:
            unset = listed(plain, UNSET)
            given.update(name for name in extra if f"{EXTRA}.{name}" not in unset)
            self._adopt(extra, values, plain)
        instance = object.__new__(self.owner)
        set_attributes, set_given, set_extra, set_private = self._setters
        set_attributes(instance, values)
        set_given(instance, given)
        if not self._is_root:
            set_extra(instance, extra)
            set_private(instance, self._private() if self._private else None)
        return instance

    def copy(self, value: Any) -> Any:
        if type(value) is not self.owner or self._private or value.__dict__.keys() != self._names:
            return deepcopy(value)
        instance = self.build(self._copy_fields(value.__dict__), {})
        _set(instance, "__pydantic_fields_set__", {*value.__pydantic_fields_set__})
        return instance

    def _adopt(
        self, extra: dict[str, Any], values: dict[str, Any], plain: dict[Any, Any]
    ) -> set[str]:
        """Move extra values into fields that a later release has added with the same names.

        Return the names of these fields. A value that does not match the hint stays in `extra`.
        """
        names = set()
        for attribute in self.attributes:
            if attribute.stored_name in extra and attribute.stored_name not in plain:
                with suppress(Mismatch):
                    attribute.form.write(extra[attribute.stored_name], 0)
                    values[attribute.name] = extra.pop(attribute.stored_name)
                    names.add(attribute.name)
        return names

    def validate(self, values: dict[str, Any], plain: dict[Any, Any]) -> Any:
        names = self._given(plain)
        if len(names) == len(values):  # each field is set, and there are no extra values
            return self._check.run(values, {})
        # pydantic does not validate defaults, so the unset fields are omitted. But a caller could
        # list any field as unset to avoid its validator. So an unset field is omitted only if it
        # equals its constant default.
        fields, extra = values.copy(), dict(values.get(EXTRA, ()))
        unset = [a for a in self.attributes if a.name not in names]
        names |= {a.name for a in unset if not _has_default(a, plain)}
        if extra:
            names |= self._adopt(extra, fields, plain)
        if self._is_root:
            names.add("root")
        return self._check.run({name: fields[name] for name in names - {EXTRA}}, extra)


def _setter(owner: type, name: str) -> Callable[[Any, Any], None]:
    """Return a function that does `object.__setattr__` for the attribute `name` of an instance."""
    descriptor = next((vars(base)[name] for base in owner.__mro__ if name in vars(base)), None)
    return getattr(descriptor, "__set__", lambda instance, value: _set(instance, name, value))


def _slots_of(owner: type) -> set[str]:
    """Return the names of the attributes that the instances of `owner` keep in slots."""
    return {
        name
        for base in owner.__mro__
        for name, attribute in vars(base).items()
        if type(attribute) is MemberDescriptorType
    }


def listed(plain: dict[Any, Any], key: int | None) -> Iterable[str]:
    """Return the names under a key such as `UNSET`. Invalid data from a caller gives no names."""
    names = plain.get(key)
    return {name for name in names if type(name) is str} if type(names) is list else ()


def pop_version(arguments: Any) -> int:
    """Remove `VERSION` from the plain data of the arguments, which can be invalid. Return it."""
    version = arguments.pop(VERSION, 1) if type(arguments) is dict else 1
    return version if type(version) is int else 1


def pop_omitted(arguments: Any) -> list[FieldName]:
    """Like `pop_version`, for `OMITTED`."""
    if type(arguments) is not dict or OMITTED not in arguments:
        return []
    parts = [each.partition("\n") for each in listed(arguments, OMITTED)]
    del arguments[OMITTED]
    return [FieldName(owner, name) for owner, _, name in parts]


def _has_default(attribute: Attribute, plain: dict[Any, Any]) -> bool:
    """Return True if the map lacks the field, or has its constant default."""
    return bool(plain.get(attribute.stored_name, attribute.default) == attribute.default)


def _check_class_attributes(bases: Sequence[type], field_names: Container[str]) -> None:
    """Apply `check_constant` to the attributes of `bases`, a part of a class's MRO."""
    owners = {name: base for base in reversed(bases) for name in vars(base)}
    for name, base in owners.items():
        if not (name.startswith(("__", "_abc_")) or name in field_names):
            check_constant(base, name, vars(base)[name])


def check_constant(owner: type, name: str, value: Any) -> None:
    """Raise ConfigError for a mutable class attribute that is not a field.

    A command could change such an attribute, but the change would not be replicated. The test tools
    fail a command that changes one that is marked as a constant (`state/checks.py`).
    """
    kind: Any = type(value)
    is_code = (
        callable(value) or hasattr(kind, "__get__") or isinstance(value, Logger | tzinfo | None)
    )
    # An object whose hash is its identity, such as a counter, can change.
    is_value = isinstance(value, Hashable) and kind.__hash__ is not object.__hash__
    is_constant = is_code or is_value or kind is MappingProxyType or name.isupper()
    hint = get_annotations(owner).get(name)
    if not is_constant and "ClassVar" not in str(hint):
        reason = (
            "its class is no dataclass: make it one" if hint else "it has no type hint: add one"
        )
        raise ConfigError(
            f"{owner.__name__}.{name} is not replicated, because {reason}. "
            "For a constant, use ClassVar or a name in upper case"
        )
