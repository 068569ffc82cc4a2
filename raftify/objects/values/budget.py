"""Limits the work and the memory for decoding the arguments of one call.

One byte can become an object with many fields. Python hashes numbers without a secret, so a caller
can choose keys for which building a set or a dict takes quadratic time. That code holds the GIL,
and no time limit stops it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from decimal import Decimal
from itertools import groupby
from typing import Any, Final

from msgspec import msgpack

from raftify.messagepack import measure
from raftify.objects.values.scalars import Extension

#: Smaller arguments are not counted, because they cannot cause much work.
FREE_BYTES: Final = 2048
#: Each item, each entry of a dict, and each field counts as one value.
MAX_VALUES: Final = 250_000
#: For keys that are not `str` or `bytes`. Also keys with different hashes can be chosen so that
#: they compete for the same slots. The squares of the sizes add up, like the time.
MAX_KEYS: Final = 10_000
#: Arithmetic on larger numbers holds the GIL for long.
MAX_NUMBER_BYTES: Final = 2048
MAX_EXPONENT: Final = 5000

_NUMBERS: Final = (Extension.LARGE_INT.value, Extension.DECIMAL.value)


class OverBudget(Exception):
    """The arguments exceed a limit of this module."""


class ArgumentBudget:
    """What the arguments of one call can still use."""

    def __init__(self) -> None:
        self._values, self._squares = MAX_VALUES, MAX_KEYS**2

    def spend_values(self, count: int) -> None:
        self._values -= count
        if self._values < 0:
            raise OverBudget(
                f"a call can have at most {MAX_VALUES:,} items and fields: split it into several"
            )

    def spend_keys(self, keys: Sequence[Any], plain: Sequence[Any]) -> None:
        """Check `keys`, which were read from `plain`, before they are put into a set or a dict."""
        if {*map(type, keys)} <= {str, bytes}:
            return
        self._spend_square(len(keys))
        hashes = [*map(hash, keys)]
        if len({*map(hex, hashes)}) < len(keys):  # texts, because their hash has a secret
            hash_at = hashes.__getitem__
            for _, group in groupby(sorted(range(len(keys)), key=hash_at), hash_at):
                # Some are normal, such as -1 and -2. Comparing nested sets can be quadratic, too.
                if len(positions := [*group]) > 1:
                    self._spend_square(len(msgpack.encode([plain[at] for at in positions])))

    def _spend_square(self, size: int) -> None:
        self._check_squares(size * size)
        self._squares -= size * size

    def _check_squares(self, squares: int) -> None:
        if squares > self._squares:
            raise OverBudget(
                f"the sets and dicts of a call can have about {MAX_KEYS:,} keys that are not str "
                "or bytes, and few with equal hashes: use a list"
            )

    def check_decimal(self, value: Decimal) -> None:
        if abs(value.adjusted()) > MAX_EXPONENT:
            raise OverBudget(f"the exponent of a Decimal can be at most {MAX_EXPONENT:,}")

    def check_bytes(self, data: bytes) -> None:
        """Count the values in valid MessagePack data, and check its maps before they are built."""
        found = measure(data, self._values)
        self.spend_values(found.items + found.entries)
        if found.has_other_keys:
            raise OverBudget("the keys of a map must be texts or integers")
        if any(found.extension_bytes.get(kind, 0) > MAX_NUMBER_BYTES for kind in _NUMBERS):
            raise OverBudget(f"a number can have at most {MAX_NUMBER_BYTES:,} bytes")
        # The keys are not spent here, because `spend_keys` does that for each dict.
        self._check_squares(found.int_key_squares)


#: It is set while arguments are decoded. Records and results have no budget.
BUDGET: Final = ContextVar[ArgumentBudget | None]("raftify budget", default=None)
