"""`AbstractLogEntry`, the base class of typed entries and queries.

Users import it from `raftify` or from `raftify.state_machine`.
"""

from __future__ import annotations

from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, Generic, Self, cast

from raftify.errors import ConfigError

if TYPE_CHECKING:
    # typing_extensions is part of every type checker and not needed at run time.
    from typing_extensions import TypeVar

    #: The result of an entry. It is bytes for bytes, and for a class that declares no result.
    Result = TypeVar("Result", default=bytes)
    Result_co = TypeVar("Result_co", default=bytes, covariant=True)
else:
    from typing import TypeVar

    Result = TypeVar("Result")
    Result_co = TypeVar("Result_co", covariant=True)


class AbstractLogEntry(Generic[Result_co]):
    """Base class for typed log entries and queries. Its argument is the type of the result.

        @dataclass
        class Set(AbstractLogEntry[str | None]):
            key: str
            value: str

    `await raft.propose(Set("a", "b"))` then returns the `str | None` that `apply` has returned. The
    result travels as JSON. Without an argument, the result is bytes.

    A dataclass needs neither method. It becomes JSON, such as `{"Set":{"key":"a","value":"b"}}`.
    `decode` checks the type hints, and `decode` of a base class finds the subclass by its name. A
    later release can add a class, or a field with a constant default. The leader refuses an entry
    that uses them until all members have them. Do not rename or remove one, because a node can
    decode old entries again. Each `decode` runs `__post_init__`, so take a time or a random value
    from `default_factory`.

    Each value arrives with its meaning, or it is refused. A time keeps its `ZoneInfo`, but in a
    result only its offset. An entry can have 30,000 values, and plain numbers and texts in a list
    do not count.

    A pydantic model works like a dataclass: `class Set(BaseModel, AbstractLogEntry[None])`. Its
    validators run only in the caller. A field or a result can also be a model, or a union of
    dataclasses and models.
    """

    def encode(self) -> bytes:
        """Return the bytes to propose.

        Raises:
            ConfigError: the default cannot work. This is no dataclass or model, JSON cannot hold
                the type or the value of a field, or the entry has too many values.
        """
        data: bytes = _encoding().encode_entry(self)
        return data

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Return the entry that `encode` converted to `data`.

        Raises:
            ValueError: `data` is no such entry. An override can raise any exception for that.
        """
        if isinstance(cast("object", data), AbstractLogEntry):
            raise ConfigError("with `entry_type`, `apply` gets an entry: remove its `decode`")
        entry: Self = _encoding().decoder_of(cls).decode(data)
        return entry


@cache
def _encoding() -> ModuleType:
    """Load msgspec at the first use. An import statement in each call would be slow."""
    from raftify.entries import encoding  # noqa: PLC0415

    return encoding
