"""Lets a state of dataclasses contain the models of pydantic 2. It does not import pydantic.

A model is a record like a dataclass, with one more part: the names in its `model_fields_set`.
Without them, `model_dump(exclude_unset=True)` would give another result after a restore.

Invariants:

- A restore runs no validator. `FutureDatetime`, for example, would refuse an old value.
- The texts for digests omit `model_fields_set`. Otherwise a release that adds the field `note` and
  writes `User(name=name, note=None)` would differ from the previous one, unlike with a dataclass.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftify.errors import ConfigError

#: The name of that part. It is also the attribute in which pydantic keeps the set.
FIELDS_SET: Final = "__pydantic_fields_set__"
#: These classes of pydantic only select a validator. Their values are texts, dates or times.
_MARKERS: Final = frozenset({
    "EmailStr", "AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime", "PastDate",
    "FutureDate",
})  # fmt: skip


def is_model(kind: object) -> bool:
    """Return True for a model class, except the base classes of the libraries."""
    return hasattr(kind, FIELDS_SET) and isinstance(kind, type) and not _is_of_library(kind)


def is_marker(kind: type) -> bool:
    return kind.__name__ in _MARKERS and _is_of_library(kind)


def _is_of_library(kind: type) -> bool:
    return kind.__module__.startswith(("pydantic.", "sqlmodel."))


def generic_origin(kind: Any) -> Any:
    """Return `Page` for the model `Page[Item]`, and None for a model without arguments."""
    return kind.__pydantic_generic_metadata__["origin"]


def library_attributes(kind: type) -> set[str]:
    """Return the class attributes that pydantic and SQLModel need, such as `model_config`."""
    return {name for base in filter(_is_of_library, kind.__mro__) for name in vars(base)}


def model_hints(kind: Any) -> dict[str, Any]:
    """Return the type of each field. Raise ConfigError if the model keeps data outside them."""
    if kind.model_config.get("table"):
        problem = "is a table, whose objects belong to a session: use its base without `table=True`"
    elif kind.model_config.get("extra") == "allow":
        problem = 'has `extra="allow"`: declare a field with a dict instead'
    elif kind.__private_attributes__:
        problem = f"has the private attribute `{min(kind.__private_attributes__)}`: make it a field"
    # pydantic resolves a forward reference only at the first use, and a restore is no use.
    elif kind.model_rebuild(raise_errors=False) is False:
        problem = "has a type hint that cannot be read: define its class at the top level"
    else:
        return {name: info.annotation for name, info in kind.model_fields.items()}
    raise ConfigError(f"a snapshot cannot hold {kind.__name__}, which {problem}")


def create_model(kind: Any, parts: Mapping[str, Any]) -> Any:
    """Return a model with these parts. Unlike `model_construct`, it runs no `model_post_init`."""
    model = object.__new__(kind)
    values = vars(model)
    for name in kind.model_fields:  # their order is that of `model_dump`
        values[name] = parts[name]
    # The snapshot of another release can name other fields, or have a dataclass with this name.
    given = parts[FIELDS_SET]
    object.__setattr__(model, FIELDS_SET, values.keys() & (values if given is None else given))
    if not kind.__pydantic_root_model__:
        object.__setattr__(model, "__pydantic_extra__", None)
        object.__setattr__(model, "__pydantic_private__", None)
    return model
