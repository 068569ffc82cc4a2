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
#: By the first byte of a MessagePack value: its size, or 0 if it has a length or items.
_SIZES: Final = (
    *[1] * 128, *[0] * 32, *range(1, 33), 1, 1, 1, 1, *[0] * 6, 5, 9, 2, 3, 5, 9, 2, 3, 5, 9,
    3, 4, 6, 10, 18, *[0] * 7, *[1] * 32,
)  # fmt: skip
#: From 0xC4 on: the bytes of the length of bytes, an extension, a text, an array or a map.
_WIDTHS: Final = (1, 2, 4, 1, 2, 4, *[0] * 15, 1, 2, 4, 2, 4, 2, 4)
_TEXTS: Final = frozenset((*range(0xA0, 0xC0), 0xD9, 0xDA, 0xDB))
_INTS: Final = frozenset((*range(0x80), *range(0xCC, 0xD4), *range(0xE0, 0x100)))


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
        self._squares -= size * size
        if self._squares < 0:
            raise OverBudget(
                f"the sets and dicts of a call can have about {MAX_KEYS:,} keys that are not str "
                "or bytes, and few with equal hashes: use a list"
            )

    def check_decimal(self, value: Decimal) -> None:
        if abs(value.adjusted()) > MAX_EXPONENT:
            raise OverBudget(f"the exponent of a Decimal can be at most {MAX_EXPONENT:,}")

    def check_bytes(self, data: bytes) -> None:
        """Count the values in valid MessagePack data, and check its maps before they are built."""
        at, squares = 0, self._squares
        #: Of the current container: the remaining values, and for a map its keys that are numbers.
        left, is_map, numbers = 1, False, 0
        outer: list[tuple[int, bool, int]] = []
        while left or outer:
            if not left:
                self._spend_square(numbers)
                left, is_map, numbers = outer.pop()
                continue
            left -= 1
            code = data[at]
            if is_map and left & 1 and code not in _TEXTS:
                if code not in _INTS:
                    raise OverBudget("the keys of a map must be texts or integers")
                numbers += 1
            if size := _SIZES[code]:
                at += size
                continue
            width = _WIDTHS[code - 0xC4] if code >= 0xC4 else 0
            length = int.from_bytes(data[at + 1 : at + 1 + width]) if width else code & 15
            at += 1 + width
            if 0xC7 <= code <= 0xC9:
                if length > MAX_NUMBER_BYTES and data[at] in _NUMBERS:
                    raise OverBudget(f"a number can have at most {MAX_NUMBER_BYTES:,} bytes")
                at += 1 + length
            elif 0xC4 <= code <= 0xDB:
                at += length
            else:
                self.spend_values(length)
                outer.append((left, is_map, numbers))
                is_map, numbers = code < 0x90 or code >= 0xDE, 0
                left = 2 * length if is_map else length
        self._squares = squares  # `spend_keys` counts them again


#: It is set while arguments are decoded. Records and results have no budget.
BUDGET: Final = ContextVar[ArgumentBudget | None]("raftify budget", default=None)
