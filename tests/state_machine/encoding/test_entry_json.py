"""The default encoding of log entries."""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest

from raftify import AbstractLogEntry, ConfigError, Role
from raftify.monitoring import ProblemKind
from raftify.state_machine.encoding.codec import (
    EntryAdmission,
    decoder_of,
    encode_and_copy,
    json_result_codec,
)


@dataclass
class Point:
    x: int = 0
    label: str | None = None


def release(*fields: Any, base: type = AbstractLogEntry) -> Any:
    return make_dataclass("Set", [("key", str), *fields], bases=(base,), slots=True)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (bytes, b"\xff"),
        (set[str], {"b", "a", "c"}),
        (dict[int, str], {10: "a", 9: "b"}),
        (float, 1),
        (int, 2**63),
        (int, Role.LEADER),
        (ProblemKind, ProblemKind.DISK),
        (Decimal, Decimal("1.10")),
        (datetime, datetime(2020, 1, 2, 3, 4, 5, 6, UTC)),
        (tuple[int, str], (1, "\u00e4")),
        (dict[str, list[Point]], {"a": [Point(), Point(1, "b")]}),
    ],
)
def test_the_base_class_decodes_the_values_of_a_subclass(kind: type, value: object) -> None:
    class Command(AbstractLogEntry):
        pass

    entry = release(("value", kind), base=Command)("a", value)
    assert Command.decode(entry.encode()) == entry


def test_an_entry_has_all_its_fields_and_names_those_with_their_default() -> None:
    new = release(("ttl", int, 0), ("tag", str, ""))
    assert new("a", 5).encode() == b'{"Set":{"key":"a","ttl":5,"tag":""},"$defaults":["tag"]}'


def test_a_decoded_entry_is_written_with_the_fields_that_it_lacked() -> None:
    """msgspec leaves such a value in the class, and then does not write it."""
    entry = release(("point", Point)).decode(b'{"Set":{"key":"a","point":{}}}')
    assert b'{"x":0,"label":null}' in entry.encode()


@pytest.mark.parametrize("make", [uuid4, lambda: UUID(int=0)])
def test_no_member_invents_a_missing_value(make: Callable[[], UUID]) -> None:
    with pytest.raises(ValueError, match=r"Set\.id"):
        release(("id", UUID, field(default_factory=make))).decode(release()("a").encode())


def test_no_member_changes_a_value() -> None:
    @dataclass
    class Set(AbstractLogEntry):
        key: str

        def __post_init__(self) -> None:
            self.key = self.key.lower()

    with pytest.raises(ValueError, match=r"Set\.key"):
        Set.decode(release()("A").encode())


def test_the_order_of_fields_and_of_a_set_has_no_meaning() -> None:
    kind = release(("numbers", set[int]))
    data = b'{ "Set": {"numbers": [3, 10, 1], "key": "a"} }'
    assert kind.decode(data) == kind("a", {1, 3, 10})


@pytest.mark.parametrize("data", [b"", b"hello", b"{}", b'{"Get":{}}', b'{"Set":{"key":1}}'])
def test_other_data_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"Set|Class|entry"):
        release().decode(data)


@pytest.mark.parametrize("entry", [AbstractLogEntry(), release()(print), release()(float("nan"))])
def test_an_entry_without_a_json_form_is_refused(entry: AbstractLogEntry) -> None:
    with pytest.raises(ConfigError):
        entry.encode()


class Corner(Point):
    pass


@pytest.mark.parametrize(
    ("kind", "value"),
    [(list[Any], [b"\xff"]), (dict, {1: 2}), (str, b"hi"), (Point, Corner()), (Any, float("inf"))],
)
def test_a_value_that_would_change_is_refused(kind: type, value: object) -> None:
    with pytest.raises(ConfigError, match=r"`Set\.value"):
        release(("value", kind))("a", value).encode()


def test_a_field_without_a_comparison_is_checked_too() -> None:
    with pytest.raises(ConfigError, match=r"`Set\.value"):
        release(("value", Any, field(compare=False)))("a", b"bytes").encode()


@dataclass
class Hidden:
    data: Any = field(compare=False)


@dataclass
class AlwaysEqual:
    data: Any
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return True


@pytest.mark.parametrize("kind", [Hidden, AlwaysEqual])
def test_the_check_does_not_trust_the_comparison_of_a_nested_class(kind: Any) -> None:
    with pytest.raises(ConfigError, match=r"`Set\.value\[0\]\.data` is b'bytes'"):
        release(("value", list[kind]))("a", [kind(b"bytes")]).encode()


def test_an_error_has_the_path_and_the_value() -> None:
    entry = release(("rows", dict[str, list[float]]))("a", {"x": [float("nan"), 2j]})
    with pytest.raises(ConfigError, match=r"`Set\.rows\['x'\]\[1\]` is 2j, which JSON cannot"):
        entry.encode()


@pytest.mark.parametrize("fold", [0, 1])
def test_a_time_in_the_repeated_hour_keeps_its_instant_and_its_offset(fold: int) -> None:
    time = datetime(2027, 10, 31, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin"))
    kind = release(("at", datetime))
    assert kind.decode(kind("a", time).encode()).at.isoformat() == time.isoformat()


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (datetime, b'"2027-01-04T12:00:00.123Z"', datetime(2027, 1, 4, 12, 0, 0, 123000, UTC)),
        (datetime, b'"2027-01-04T12:00:00+00:00"', datetime(2027, 1, 4, 12, tzinfo=UTC)),
        (Decimal, b"0", Decimal(0)),
        (Decimal, b"0.12345678901234567890123", Decimal("0.12345678901234567890123")),
    ],
)
def test_each_spelling_of_a_value_is_admitted(kind: type, text: bytes, value: object) -> None:
    entry_class = release(("value", kind), ("ttl", int, 0))
    data = EntryAdmission(entry_class).admit(b'{"Set":{"key":"a","value":%b}}' % text)[0]
    assert entry_class.decode(data).value == value


def test_an_int_can_stand_for_a_decimal() -> None:
    kind = release(("amount", Decimal))
    assert kind.decode(kind("a", 0).encode()).amount == 0


def test_no_release_reads_a_decimal_where_another_one_reads_a_float() -> None:
    exact, inexact = (release(("amount", kind)) for kind in (Decimal, Decimal | float))
    data = b'{"Set":{"key":"a","amount":19.99}}'
    assert inexact.decode(EntryAdmission(exact).admit(data)[0]).amount == Decimal("19.99")
    with pytest.raises(ValueError, match=r"cluster.* `Set\.amount` is a Decimal"):
        EntryAdmission(inexact).admit(data, EntryAdmission(exact).schemas)
    with pytest.raises(ValueError, match=r"`Set\.amount` is a Decimal"):
        exact.decode(data)
    assert decoder_of(exact).decode_query(data).amount == Decimal("19.99")


def test_a_new_decimal_field_can_have_an_int_as_its_default() -> None:
    assert release(("amount", Decimal, 0)).decode(release()("a").encode()).amount == 0


class Model:
    """A class with type hints that is no dataclass, and no model of pydantic."""

    name: str


@pytest.mark.parametrize("kind", [Path, IPv4Address, Model, dict[tuple[int, int], str]])
def test_a_type_that_cannot_work_is_refused_before_any_value(kind: Any) -> None:
    inner = make_dataclass("Inner", [("place", kind | None)])
    with pytest.raises(ConfigError, match=r"`Set\.value\.place`.*: use "):
        EntryAdmission(release(("value", list[inner])))  # type: ignore[valid-type]


@pytest.mark.parametrize("count", [16_000, 300_000])
def test_the_leader_refuses_an_entry_whose_check_would_take_long(count: int) -> None:
    """The omitted fields count, too."""
    admission = EntryAdmission(release(("points", list[Point])))
    template = b'{"Set":{"key":"a","points":[%b{}]}}'
    assert admission.admit(template % (b"{}," * 4_999))[0].count(b'"x":0') == 5_000
    with pytest.raises(ValueError, match="more than 30,000 values"):
        admission.admit(template % (b"{}," * count))


@pytest.mark.slow
def test_only_the_values_of_an_entry_count_for_its_limit() -> None:
    kind = release(("texts", list[list[str]]))
    data = kind('":[{' * 100_000, [[":"]] * 29_000).encode()
    assert EntryAdmission(kind).admit(data)[0] == data
    with pytest.raises(ConfigError, match="more than 30,000 values"):
        kind("a", [[":"]] * 31_000).encode()


@pytest.mark.parametrize("kind", [list[dict[str, int]], Any])
def test_a_dict_keeps_its_order_or_is_refused(kind: Any) -> None:
    recent = OrderedDict(a=1, b=2)
    entry = release(("value", kind))("a", [recent])
    assert [*entry.decode(entry.encode()).value[0]] == ["a", "b"]
    recent.move_to_end("a")
    with pytest.raises(ConfigError, match=r"`Set\.value\[0\]`.*order"):
        entry.encode()
    with pytest.raises(ValueError, match="order"):
        json_result_codec(kind)[0]([recent])


class Ranking(dict[str, int]):
    """Like `SortedDict`, it has another order than that of the insertions."""

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self.keys()))


def test_any_subclass_of_dict_keeps_its_order_or_is_refused() -> None:
    with pytest.raises(ValueError, match="order"):
        json_result_codec(dict[str, int])[0](Ranking(b=1, a=2))


@pytest.mark.parametrize("text", [b"NaN", b"nan", b"sNaN"])
def test_no_caller_can_send_a_decimal_that_is_not_a_number(text: bytes) -> None:
    kind = release(("price", Decimal))
    with pytest.raises(ValueError, match=r"`Set\.price`"):
        EntryAdmission(kind).admit(b'{"Set":{"key":"NaN","price":"%b"}}' % text)
    with pytest.raises(ConfigError, match=r"`Set\.price`.*cannot hold"):
        kind("a", Decimal("NaN")).encode()
    assert kind.decode(kind("NaN", Decimal(1)).encode()).key == "NaN"


def test_an_int_from_post_init_in_a_decimal_field_is_readable_by_the_next_release() -> None:
    class WithFee(AbstractLogEntry):
        def __post_init__(self) -> None:
            self.fee: Any = max(0, self.fee)

    old = release(("fee", Decimal), base=WithFee)
    new = release(("fee", Decimal), ("notes", list[str], field(default_factory=list)), base=WithFee)
    data = EntryAdmission(old).admit(old("a", Decimal(0)).encode())[0]
    assert new.decode(data) == new("a", 0)


def test_two_spellings_of_a_key_are_one_key() -> None:
    kind = release(("value", dict[datetime, int]))
    keys = b'"2020-01-01T00:00:00Z":1,"2020-01-02T00:00:00Z":2,"2020-01-01T00:00:00+00:00":3'
    data = EntryAdmission(kind).admit(b'{"Set":{"key":"a","value":{%b}}}' % keys)[0]
    assert [*kind.decode(data).value.values()] == [3, 2]


def test_decode_explains_a_call_with_a_decoded_entry() -> None:
    kind = release()
    with pytest.raises(ConfigError, match="entry_type"):
        kind.decode(kind("a"))


def test_the_limit_for_nesting_does_not_depend_on_the_stack() -> None:
    kind = release(("v", Any))
    admission = EntryAdmission(kind)
    with pytest.raises(ValueError, match="nested"):
        admission.admit(b'{"Set":{"key":"a","v":%b}}' % (b"[" * 70 + b"]" * 70))
    with pytest.raises(ValueError, match="no valid entry"):
        kind.decode(b'{"Set":{"key":"a","v":%b}}' % (b"[" * 10**6 + b"]" * 10**6))
    harmless = kind("\\", ['"' + "[{" * 70, *[[]] * 70]).encode()
    assert admission.admit(harmless)[0] == harmless


def test_two_classes_with_one_name_are_not_confused() -> None:
    class Command(AbstractLogEntry):
        pass

    one, other = release(base=Command), release(base=Command)
    other.__qualname__ = "Orders.Set"
    with pytest.raises(ValueError, match="same name"):
        Command.decode(one("a").encode())


def test_the_leader_writes_a_whole_number_as_the_declared_float() -> None:
    """Otherwise each member would need the slow check for this entry."""
    kind = release(("price", float))
    data, entry = EntryAdmission(kind).admit(b'{"Set":{"key":"a","price":5}}')
    assert data == kind("a", 5).encode() == b'{"Set":{"key":"a","price":5.0}}'
    assert decoder_of(kind).decode_usual(data) == entry


def test_a_copy_exists_only_for_the_same_bytes() -> None:
    kind = release(("amount", Decimal))
    assert encode_and_copy(kind("a", Decimal(5)))[1] == kind("a", Decimal(5))
    assert encode_and_copy(kind("a", 5))[1] is None
