"""Measures MessagePack data from another program before it is decoded.

A limit in bytes does not limit the cost of decoding. One byte of MessagePack can become a Python
object of 100 bytes, and a map with chosen integer keys takes quadratic time to build. `measure`
reads only the headers of the values and builds none of them, so its caller can refuse the data
first.

For example, the bytes of `[1, {"a": [], 7: None}]` have 2 items and 2 entries, and one key of the
map is an integer. The outermost value is neither an item nor an entry.

The limits are in `budget.py`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

#: The size of a value in bytes, by its first byte. 0: the value has a length, items or entries.
_SIZES: Final = (
    *[1] * 128, *[0] * 32, *range(1, 33), 1, 1, 1, 1, *[0] * 6, 5, 9, 2, 3, 5, 9, 2, 3, 5, 9,
    3, 4, 6, 10, 18, *[0] * 7, *[1] * 32,
)  # fmt: skip
#: The size of the length that follows the first byte, by that byte minus 0xC4. The formats with a
#: length are, in this order: bytes, extensions, texts, arrays and maps.
_WIDTHS: Final = (1, 2, 4, 1, 2, 4, *[0] * 15, 1, 2, 4, 2, 4, 2, 4)
#: The first bytes of texts and of integers. As a key, None counts as an integer, because its hash
#: has no secret either.
_TEXTS: Final = frozenset((*range(0xA0, 0xC0), 0xD9, 0xDA, 0xDB))
_INTS: Final = frozenset((*range(0x80), 0xC0, *range(0xCC, 0xD4), *range(0xE0, 0x100)))


class Measurement(NamedTuple):
    """The contents of one MessagePack value, at all depths."""

    #: The items of all arrays.
    items: int
    #: The entries of all maps. An entry is a key with its value.
    entries: int
    #: The square of the number of integer keys of each map, summed over all maps.
    int_key_squares: int
    #: True if a map has a key that is neither a text, nor an integer, nor None.
    has_other_keys: bool
    #: The bytes of the largest extension of each type. The fixed formats, which have at most 16
    #: bytes, are omitted.
    extension_bytes: dict[int, int]


def measure(data: bytes, limit: int) -> Measurement:
    """Return the contents of the first value in `data`. The function does not validate `data`.

    Args:
        limit: the scan stops when there are more items and entries than this. The result then
            exceeds `limit`, but is incomplete.

    Raises:
        ValueError: `data` ends before the header of a value.
    """
    at = items = entries = squares = 0
    has_other_keys = False
    extensions: dict[int, int] = {}
    # The innermost open container: its unread values (two for each entry of a map), whether it is a
    # map, and its integer keys so far. `outer` has the same for the containers around it.
    left = 1
    is_map = False
    int_keys = 0
    outer: list[tuple[int, bool, int]] = []
    try:
        while left or outer:
            if not left:
                squares += int_keys * int_keys
                left, is_map, int_keys = outer.pop()
                continue
            left -= 1
            code = data[at]
            if is_map and left & 1 and code not in _TEXTS:  # a key that is not a text
                if code in _INTS:
                    int_keys += 1
                else:
                    has_other_keys = True
            if size := _SIZES[code]:
                at += size
                continue
            width = _WIDTHS[code - 0xC4] if code >= 0xC4 else 0
            length = int.from_bytes(data[at + 1 : at + 1 + width]) if width else code & 15
            at += 1 + width
            if 0xC7 <= code <= 0xC9:  # an extension: one byte for its type, then its data
                if length > extensions.get(data[at], 0):
                    extensions[data[at]] = length
                at += 1 + length
            elif 0xC4 <= code <= 0xDB:  # bytes or a text
                at += length
            else:
                outer.append((left, is_map, int_keys))
                is_map = code < 0x90 or code >= 0xDE
                int_keys = 0
                if is_map:
                    entries += length
                    left = 2 * length
                else:
                    items += length
                    left = length
                if items + entries > limit:
                    break
    except IndexError:
        raise ValueError("the MessagePack data is incomplete") from None
    return Measurement(items, entries, squares, has_other_keys, extensions)
