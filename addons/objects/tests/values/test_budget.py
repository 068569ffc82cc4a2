"""Small arguments cannot cause much work or memory."""

from __future__ import annotations

import itertools
import tracemalloc
import weakref
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from sys import hash_info
from typing import Any, ClassVar, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from msgspec import Raw, msgpack

from addons.objects.tests.values.calls import call, taking
from raftify.errors import UnsupportedCommand
from raftify_objects.values.codec import Codec
from raftify_objects.values.equality import call_digests
from raftify_objects.values.forms import budget, zones
from raftify_objects.values.forms.basic import ANY, pack

#: All have the hash 0.
NUMBERS = [hash_info.modulus * n for n in range(1, 2000)]
Wide = make_dataclass("Wide", [(f"field{n}", int, 0) for n in range(20)])


@dataclass(frozen=True)
class Key:
    number: int
    comparisons: ClassVar[int] = 0

    def __eq__(self, other: object) -> bool:
        Key.comparisons += 1
        return self is other

    def __hash__(self) -> int:
        return hash(self.number)


def plain(hint: Any, value: object) -> Any:
    return Codec(hint, "value").form.write(value, 0)


def refused(hint: Any, data: object, message: str) -> None:
    with pytest.raises(UnsupportedCommand, match=message):
        taking(hint).decode_arguments(pack({"value": data}))


@pytest.mark.parametrize(
    ("hint", "keys"),
    [
        (int, NUMBERS),
        (Decimal, [*map(Decimal, NUMBERS)]),
        (UUID, [UUID(int=number) for number in NUMBERS]),
        (tuple[int, ...], [*itertools.product((-1, -2), repeat=10)]),
        (Any, NUMBERS),
        (Key, [*map(Key, NUMBERS)]),
    ],
    ids=["int", "Decimal", "UUID", "tuple", "Any", "dataclass"],
)
def test_keys_with_equal_hashes_are_refused_before_they_are_compared(
    hint: Any, keys: list[Any]
) -> None:
    items, Key.comparisons = plain(list[hint], keys), 0
    marker = plain(dict[None, int], {None: 0})[0]
    refused(set[hint], items, "equal hashes")
    refused(frozenset[hint], items, "equal hashes")
    refused(dict[hint, int], [marker, *(x for item in items for x in (item, 0))], "equal hashes")
    assert Key.comparisons == 0


def test_many_small_sets_share_the_limit() -> None:
    refused(list[set[int]], [plain(list[int], NUMBERS[:300])] * 20, "equal hashes")


def test_a_map_is_checked_before_it_is_built() -> None:
    tuples = b"".join(pack(key) + b"\0" for key in itertools.product((-1, -2), repeat=10))
    numbers = dict.fromkeys(range(budget.MAX_KEYS + 1), 0)
    for data, message in ((Raw(b"\xde\x04\x00" + tuples), "keys of a map"), (numbers, "a list")):
        refused(str, data, message)
        with pytest.raises(UnsupportedCommand, match=message):
            call_digests("pay", ANY, pack({"value": data}))


def test_too_many_items_are_refused_before_they_are_allocated() -> None:
    data, pay = pack({"value": [{}] * 1_000_000}), taking(list[Wide])  # type: ignore[valid-type]
    tracemalloc.start()
    try:
        with pytest.raises(UnsupportedCommand, match="at most 250,000 items"):
            pay.decode_arguments(data)
        assert tracemalloc.get_traced_memory()[1] < 2 * len(data)
    finally:
        tracemalloc.stop()


def test_a_call_loads_each_time_zone_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """`ZoneInfo` reads the file again if 8 other zones were used, unless the zone is in use."""
    keys = [f"Etc/GMT+{hours}" for hours in range(1, 13)] * 3
    data = pack(plain(Any, [datetime(2030, 1, 1, tzinfo=ZoneInfo(key)) for key in keys]))
    loaded, find_zone = weakref.WeakSet[Any](), zones._find_zone
    loads = []

    def counting(key: str) -> ZoneInfo | None:
        if (zone := find_zone(key)) not in loaded:
            loaded.add(zone)
            loads.append(key)
        return zone

    monkeypatch.setattr(zones, "_find_zone", counting)
    call_digests("pay", ANY, data)
    assert loads == keys[:12]


def test_defaults_count_as_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "MAX_VALUES", 5000)
    refused(list[Wide], [{}] * 3000, "at most 5,000 items")  # type: ignore[valid-type]


@pytest.mark.parametrize(
    "number", [Decimal("1e999999"), Decimal("1e-999999"), Decimal("0." + "1" * 3000), 1 << 20_000],
    ids=["large", "small", "digits", "int"],
)  # fmt: skip
def test_only_a_caller_cannot_pass_a_huge_number(number: object) -> None:
    for hint in (type(number), Any):
        refused(hint, data := plain(hint, number), "at most")
        job = taking(hint).decode_arguments(pack({"value": data}), is_job=True)
        assert job[0][0] == Codec(hint, "a record").decode(pack(data)) == number


@pytest.mark.parametrize(
    "value",
    [
        {*range(budget.MAX_KEYS)},
        dict.fromkeys(range(budget.MAX_KEYS)),
        {*map(str, range(2 * budget.MAX_KEYS))},
        {*itertools.product(range(-5, 5), repeat=3)},
    ],
    ids=["set", "dict", "texts", "coordinates"],
)
def test_ordinary_keys_are_accepted(value: object) -> None:
    assert call(taking(Any), taking(Any), value) == value


def test_the_count_knows_each_format_of_messagepack(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wrong size would hide the values after it."""
    sizes = (0, 1, 2, 4, 8, 15, 16, 31, 32, 256, 65536)
    values: list[Any] = [None, True, False, 0.5, Raw(b"\xca\0\0\0\0"), datetime.now(UTC)]
    values += [sign << bits for sign in (1, -1) for bits in (0, 7, 15, 31, 62)] + [-100, 1 << 16]
    for data in (b"\xdd" * size for size in sizes):
        values += [data, "x" * len(data), msgpack.Ext(100, data)]
    values += [[], {}, [0] * 16, dict.fromkeys(range(16)), Raw(b"\xdd\0\0\0\1\0")]
    values += [Raw(b"\xdf\0\0\0\1\0\0")]
    data, count = pack([[value, [0]] for value in values]), 4 * len(values) + 34
    monkeypatch.setattr(budget, "MAX_VALUES", count)
    (spent := budget.ArgumentBudget()).check_bytes(data)
    with pytest.raises(budget.OverBudget):
        spent.spend_values(1)


class Labels(TypedDict, total=False):
    name: str
    note: str


def test_a_large_call_can_have_typed_dicts_without_their_optional_keys() -> None:
    """Their maps have the key None, which lists the absent keys."""
    value: list[Labels] = [{"name": "a"}] * 500
    method = taking(list[Labels])
    assert call(method, method, value) == value
