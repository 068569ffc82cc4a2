"""The time and the random values that a state machine sees: `now`, `random` and `uuid4`.

`apply` must be deterministic, so it can read neither the clock nor the random source of its
machine. The leader writes a time and a random *seed* into the log instead (`features/time.py`),
and each member passes them to `apply` through a `TimeSource` (`node/apply/entries.py`).

The source is in a context variable, and not in an attribute of the state machine. So a state
machine that pickles its attributes is not affected, and another thread cannot take random values
that belong to the running entry.

Invariants:

- The random values of an entry depend only on the seed and on the entry's index. They do not depend
  on how many values an earlier entry has taken.
- A value reveals neither the seed nor another value.
- The derivation never changes, because a replay of a stored log must give the same values. It is
  SHAKE-256 of the seed and `_POSITION`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from hashlib import shake_256
from random import SystemRandom
from struct import Struct
from typing import Final, Generic, Self, TypeVar
from uuid import UUID

from raftify.errors import ConfigError

T = TypeVar("T")

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
#: The index of the entry, and the number of its earlier requests for random bytes.
_POSITION: Final = Struct("<QQ")
#: The number of bits in the mantissa of a float.
_FLOAT_BITS: Final = 53


class TimeSource:
    """Gives the time and the random values to the code in its `with` block.

    This class has neither. A subclass with both overrides `has_entry` and `entry`.
    """

    #: The last entry that has taken random bytes, and the number of its requests.
    _index = -1
    _requests = 0

    def has_entry(self) -> bool:
        """Return True if `entry` has a result."""
        return False

    def entry(self) -> tuple[int, bytes, int]:
        """Return the time in microseconds, the seed and the index of the running entry."""
        raise ConfigError(
            "only `apply` and `migrate` have `now`, `random` and `uuid4`, and reads have `now`. "
            "In a test without a node, use `with raftify.testing.FakeClock():`"
        )

    def now(self) -> datetime:
        return EPOCH + timedelta(0, 0, self.entry()[0])

    def random_bytes(self, count: int) -> bytes:
        _, seed, index = self.entry()
        self._requests = self._requests + 1 if index == self._index else 0
        self._index = index
        return shake_256(seed + _POSITION.pack(index, self._requests)).digest(count)

    def __enter__(self) -> Self:
        self._token = CURRENT_SOURCE.set(self)
        return self

    def __exit__(self, *error: object) -> None:
        CURRENT_SOURCE.reset(self._token)


NO_SOURCE: Final = TimeSource()
CURRENT_SOURCE: Final = ContextVar("time_source", default=NO_SOURCE)


class _EntryRandom(SystemRandom):
    """A `random.Random` that has no state, and takes its bytes from the running entry."""

    def randbytes(self, n: int) -> bytes:
        if n < 0:
            raise ValueError("the number of bytes must not be negative")
        return CURRENT_SOURCE.get().random_bytes(n)

    def getrandbits(self, k: int) -> int:
        if k < 0:
            raise ValueError("the number of bits must not be negative")
        return int.from_bytes(self.randbytes((k + 7) // 8)) >> (-k % 8)

    def random(self) -> float:
        return self.getrandbits(_FLOAT_BITS) / (1 << _FLOAT_BITS)

    def gauss(self, mu: float = 0.0, sigma: float = 1.0) -> float:
        return self.normalvariate(mu, sigma)  # the inherited method keeps a value for the next call


ENTRY_RANDOM: Final = _EntryRandom()


def entry_uuid4() -> UUID:
    """Return a random UUID from the running entry."""
    return UUID(bytes=ENTRY_RANDOM.randbytes(16), version=4)


class Provided(Generic[T]):
    """An attribute that only instances have, and that a subclass or an instance can replace.

    A program can use the same name for its data. With a property, it could not assign to that name,
    and a dataclass would take the property as the default of its field.
    """

    def __init__(self, get: Callable[[], T]) -> None:
        self._get = get

    def __get__(self, instance: object, owner: object = None) -> T:
        if instance is None:
            raise AttributeError("only an instance of the state machine has this attribute")
        return self._get()
