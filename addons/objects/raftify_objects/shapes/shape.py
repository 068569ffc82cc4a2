"""The fields of a `State` class, and its `Shape`: all that decides what its records mean.

`fields_of` reads the annotations of a class, and returns each `Field` with its codecs. It raises
ConfigError for an invalid field, such as a plain field (one that is not a table) without a default.

Commands can change in each release, but the records stay. So the store contains the *shape*, a
description of the class that has written them: its stored name and those of its fields, the types
of keys and values, the defaults in the records' classes, and the version. A member compares this
stored shape with its own (`upgrades/plan.py`), and `leader/shapes.py` acts on the result: it can
*switch* the store to the new shape. `comparison.py` compares the types of one field.

For example, release 2 adds a table and a command, and renames a field with `StoredAs`. Only the
table gives it another shape. After the switch, the stored shape is that of release 2, with the
history of the fields that the classes in the records have gained.

Invariants:

- The `name` of a shape is a hash of the stored name of its class, and of its fields, types,
  indexes, version and names of migrations. Commands, a rename with `StoredAs`, the order of the
  fields and the values of defaults have no effect on it.
- Only the same class, a subclass or a base class can use the data. Equal fields are no evidence:
  `Sessions` and `Cache` can both consist of one table `items`.
- The `fingerprint` also covers the defaults in the records' classes. Members report it to the
  leader. The default of a plain field is not a part of the shape.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from hashlib import sha256
from typing import ClassVar, Final, get_args, get_origin

from msgspec import MsgspecError, Struct, convert, structs

from raftify.errors import ConfigError, MalformedMessage
from raftify.errors.arguments import short_repr
from raftify_objects.store.records import field_prefix
from raftify_objects.values.codec import Codec, unpack
from raftify_objects.values.forms.aliases import check_unique, split_alias
from raftify_objects.values.forms.basic import Mismatch, TypeLayout, layouts_of, pack
from raftify_objects.values.forms.classes import MISSING
from raftify_objects.values.forms.hints import plain_hint
from raftify_objects.values.forms.resolution import hints_of
from raftify_objects.values.keys import FieldLayout, KeyCodec, KeyLayout

#: The first bytes of a fingerprint, which are the name of the shape.
_STRUCTURE_BYTES: Final = 8


class Field(Struct, frozen=True):
    """A field of a `State` class.

    Attributes:
        name: the name in Python.
        stored_name: the name in the store. It differs from `name` with `StoredAs`.
        prefix: the key of a plain field's record, or the prefix of the keys of a table.
        key: the codec of a table's keys. None for a plain field.
        codec: for the value of a plain field, or for each value of a table.
        default: the encoded default of a plain field. None for a table.
    """

    name: str
    stored_name: str
    prefix: bytes
    key: KeyCodec | None
    codec: Codec
    default: bytes | None

    def place(self, key: bytes) -> str:
        """Return the name of the record with the stored `key`, such as "Bank.accounts['a']"."""
        if self.key is None:
            return self.codec.place
        return f"{self.codec.place}[{short_repr(self.key.unpack(key, len(self.prefix)))}]"


def fields_of(kind: type, table_type: type, indexes: Container[str] = ()) -> dict[str, Field]:
    """Return the fields of a `State` class by name, or raise ConfigError.

    Args:
        table_type: the class `Table`. An import of it would be a cycle.
        indexes: the names that have a hint, but are no fields.
    """
    fields = {}
    for name, declared in hints_of(kind, kind.__name__).items():
        if ClassVar in (declared, get_origin(declared)) or name.startswith("_raftify"):
            continue
        if name in indexes:
            continue
        place = f"{kind.__name__}.{name}"
        hint, stored_name = split_alias(declared, name, place)
        prefix, default = field_prefix(stored_name), getattr(kind, name, MISSING)
        table = plain_hint(hint, place)
        if table_type in (table, get_origin(table)):
            if len(get_args(table)) != 2 or default is not MISSING:
                raise ConfigError(
                    f"{place} needs the types of its keys and values, and no default: "
                    f"`{name}: Table[str, int]`"
                )
            key, value = get_args(table)
            keys = KeyCodec(key, place)
            fields[name] = Field(name, stored_name, prefix, keys, Codec(value, place), None)
        else:
            codec = Codec(hint, place)
            fields[name] = Field(name, stored_name, prefix, None, codec, _default(codec, default))
    check_unique([field.stored_name for field in fields.values()], kind.__name__)
    return fields


def _default(codec: Codec, default: object) -> bytes:
    """Return the encoded default of a plain field, or raise ConfigError."""
    if default is MISSING:
        raise ConfigError(f"{codec.place} needs a default, which a new cluster starts with")
    if type(default).__name__ in ("Field", "FieldInfo"):
        raise ConfigError(
            f"{codec.place} needs a value as its default. A value such as `[]` is safe, because "
            "each use gets a copy"
        )
    if codec.limited_form is not None:
        codec.limited_form.allow_default(default)
    try:
        return codec.encode(default)
    except TypeError as error:
        raise ConfigError(f"the default does not match the hint of {error}") from None


class StoredIndex(Struct, array_like=True):
    """The number with which the entries of an index begin, and the layout of its keys."""

    number: int
    layout: KeyLayout


class Catalog(Struct, array_like=True, frozen=True):
    """The stored indexes by identity (`state/tables/index_catalog.py`).

    Attributes:
        last_number: the highest number that an index has had.
    """

    last_number: int = 0
    indexes: dict[str, StoredIndex] = {}


class Shape(Struct):
    """The fields, types, defaults and version of a class, without its code and its Python names.

    Attributes:
        classes: the stored names of the class and of its `State` base classes, the class first.
        fields: by stored name.
        fingerprint: the bytes of `name`, and a hash of the defaults in the records' classes.
        is_staging: another release has begun an upgrade, which has changed no field yet.
        moves: the switch is done, but these fields are still at a staged prefix.
        catalog: the indexes of the active release. It is empty except in a stored shape.
        migrations: the stored name of the migration to each version, as far as it is known.

    In a stored shape, `fields` are those of the newest release of this version that has been
    active. The other attributes are those of the active release, which is older after a rollback.
    """

    version: int
    fields: dict[str, FieldLayout]
    fingerprint: bytes
    classes: list[str] = []
    is_staging: bool = False
    moves: dict[str, bytes] = {}
    catalog: Catalog = Catalog()
    migrations: dict[int, str] = {}

    @classmethod
    def of(
        cls,
        classes: list[str],
        fields: Mapping[str, Field],
        version: int,
        indexes: Mapping[str, KeyLayout] | None = None,
        migrations: dict[int, str] | None = None,
    ) -> Shape:
        """Return the shape of a class. `indexes` has the layout of the keys of each identity."""
        layouts = {
            field.stored_name: FieldLayout(
                field.key.layout if field.key else None, layouts_of(field.codec.form)
            )
            for field in sorted(fields.values(), key=lambda field: field.stored_name)
        }
        migrations = migrations or {}
        fingerprint = fingerprint_of(classes[0], version, layouts, indexes or {}, migrations)
        return cls(version, layouts, fingerprint, classes, migrations=migrations)

    @property
    def program_names(self) -> tuple[str, ...]:
        """The `program_names` of a member or a client with this class."""
        return tuple(f"class {name}" for name in self.classes)

    def other_class(self, stored: Shape) -> str:
        """Return the obstacle if `stored` is the shape of an unrelated class, and otherwise ""."""
        if not stored.classes:  # no shape is stored yet
            return ""
        name = stored.classes[0]
        if name in self.classes or self.classes[0] in stored.classes:
            return ""
        return (
            f"the data belongs to the class {name}: check the data directory and the addresses. "
            f'If you have renamed {name}, add `@StoredAs("{name}")` to the class'
        )

    @property
    def name(self) -> str:
        """Identifies the class, the fields, the types, the indexes, the version and migrations.

        It omits the defaults, because one such as `date.today()` differs between processes. A
        default matters only if records lack its field, and a `Plan` finds that case.
        """
        return name_of(self.fingerprint)

    @property
    def has_newer_fields(self) -> bool:
        """After a rollback, `fields` are not those of the active release."""
        return self.fingerprint[_STRUCTURE_BYTES:] not in (b"", _hash_of_layouts(self.fields))

    def encode(self) -> bytes:
        return pack(self)

    @classmethod
    def decode(cls, data: bytes) -> Shape:
        """Return a stored shape, or raise MalformedMessage."""
        try:
            return convert(unpack(data), cls)
        except (Mismatch, MsgspecError, RecursionError) as error:
            raise MalformedMessage(f"cannot decode the stored shape: {error}") from None


def fingerprint_of(
    name: str,
    version: int,
    fields: Mapping[str, FieldLayout],
    indexes: Mapping[str, KeyLayout],
    migrations: Mapping[int, str],
) -> bytes:
    """Return the fingerprint of the class with the stored `name`. `fields` are sorted."""
    bare = [(field, f.key, [*map(_without_defaults, f.value)]) for field, f in fields.items()]
    named = (name, version, bare, *sorted(indexes.items()), *sorted(migrations.items()))
    return sha256(pack(named)).digest()[:_STRUCTURE_BYTES] + _hash_of_layouts(fields)


def _hash_of_layouts(fields: Mapping[str, FieldLayout]) -> bytes:
    """Return the last bytes of a fingerprint. They ignore the history in a stored shape."""
    layouts = {
        name: FieldLayout(field.key, [structs.replace(t, added=[]) for t in field.value])
        for name, field in sorted(fields.items())
    }
    return sha256(pack(layouts)).digest()[:4]


def name_of(fingerprint: bytes) -> str:
    """Return the `name` of the shape with this fingerprint."""
    return fingerprint[:_STRUCTURE_BYTES].hex()


def _without_defaults(layout: TypeLayout) -> TypeLayout:
    """Return `layout` without the values of its defaults. Optional keys stay marked."""
    optional = {name: default for name, default in layout.defaults.items() if not default}
    return structs.replace(layout, defaults=optional)
