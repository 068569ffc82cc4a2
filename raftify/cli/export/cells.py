"""Converts a value to a form that SQL compares, sorts and adds correctly.

The usual JSON of a value gives wrong answers in SQL. A `Decimal` is a string, and "9.50" > "10.00".
A time has its offset, and "13:00+02:00" > "12:00Z". So these types get other forms, in a column and
also inside of JSON text:

- A `Decimal` is the nearest float, and so is an `int` with more than 64 bits.
- A `datetime` with a zone is in UTC, in the format of SQLite's own functions.
- A `timedelta` is its seconds.
- A member of a union has no mark, so that one JSON path works for all records.

These forms can lose something. A `Cell` then also has the usual form (`objects/values/json/`). For
example, `Decimal("12.50")` is the cell (12.5, "12.50"), and 5 is (5, None).

Invariants:

- `Cell.exact` is None only if `Cell.value` is exact. A time in UTC and a secret count as exact.
- Each number in a column for `Decimal` has `exact`, also the float in `Decimal | float`. So
  `decimal_sum` of that column omits no record.
"""

from __future__ import annotations

import math
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, Final, NamedTuple

from raftify.objects.values.forms.basic import ANY, wire_of
from raftify.objects.values.json.model import JsonType
from raftify.objects.values.json.text import Json, dump_json
from raftify.objects.values.json.writer import JsonWriter

SqlValue = int | float | str | bytes | None

#: SQLite's integers are in this range.
_INTEGERS: Final = range(-(1 << 63), 1 << 63)
#: The SQL type for each kind of a layout. It is TEXT for the other kinds.
_SQL_TYPES: Final = {
    **dict.fromkeys(("int", "bool", "ByteSize"), "INTEGER"),
    **dict.fromkeys(("float", "Decimal", "timedelta"), "REAL"),
    **dict.fromkeys(("bytes", "bytearray"), "BLOB"),
}
#: The SQL type for the class of the value of an enum's member.
_VALUE_TYPES: Final = {int: "INTEGER", bool: "INTEGER", float: "REAL", str: "TEXT"}
#: The kinds whose form in SQL can differ from their usual JSON.
_CONVERTED: Final = ("float", "Decimal", "datetime", "timedelta")


class Cell(NamedTuple):
    """A value for SQL. `exact` is its usual form as text, or None if `value` loses nothing."""

    value: SqlValue
    exact: str | None = None


def sql_type(json_type: JsonType) -> str:
    """Return the type of a column. It is "" for mixed values, so that SQLite converts none."""
    types = set()
    for each in _alternatives(json_type):
        if each.values:
            types |= {_VALUE_TYPES[type(value)] for value in each.values.values()}
        elif each.kind != "None":
            types.add(_SQL_TYPES.get(each.kind, "TEXT"))
    return types.pop() if len(types) == 1 else ""


def is_for_decimals(json_type: JsonType) -> bool:
    """Return True if a type is `Decimal`, or a union or a root model that names it."""
    return any(each.kind == "Decimal" for each in _alternatives(json_type, in_any=False))


def _alternatives(json_type: JsonType, *, in_any: bool = True) -> list[JsonType]:
    """Return the types that a value can have, without the unions and root models around them."""
    found = [json_type]
    for each in found:  # the list grows in this loop
        if each.is_root:
            inner = [each.fields["root"].type]
        else:
            inner = [*each.members.values()] if in_any or each.kind == "union" else []
        found += [part for part in inner if part not in found]
    return [each for each in found if not each.is_root and not each.members]


def cell_of(json_type: JsonType, plain: Any) -> Cell:
    """Return the cell for plain data. Raise Mismatch or OverBudget if that is invalid."""
    kind = type(plain)
    if plain is None or kind in (str, bytes, bool):
        return Cell(plain)
    if kind is int and json_type.kind == "int" and plain in _INTEGERS:
        return Cell(plain)
    if kind is float and json_type.kind == "float" and not math.isnan(plain):
        return Cell(plain)
    member = json_type
    if json_type.members and (selected := json_type.member_for(plain)):
        member = json_type.members[selected[0]]
    if member.is_root and kind is dict and "root" in plain:
        return cell_of(member.fields["root"].type, plain["root"])
    if member.kind == "bytearray" and wire_of(plain) in member.wires:
        return Cell(bytes(plain.data))
    if member.kind in ("int", "float") and wire_of(plain) in member.wires:
        value, is_exact = _sql_number(ANY.read(plain, 0), is_real=member.kind == "float")
        is_exact &= not is_for_decimals(json_type)
    else:
        writer = _SqlWriter()
        shown = writer.write(json_type, plain)
        value = dump_json(shown) if isinstance(shown, dict | list) else shown
        is_exact = writer.is_exact
        if type(value) is int and value not in _INTEGERS:  # a `ByteSize`
            value, is_exact = _sql_number(value, is_real=False)
    if is_exact:
        return Cell(value)
    usual = JsonWriter(uses_marks=True).write(json_type, plain)
    return Cell(value, usual if isinstance(usual, str) else dump_json(usual))


def _sql_number(number: float, *, is_real: bool) -> tuple[SqlValue, bool]:
    """Return a number for a column, and True if that is exact. SQLite has no NaN."""
    if type(number) is float:
        return (None, False) if math.isnan(number) else (number, True)
    nearest = _nearest_float(number)
    if int(number) not in _INTEGERS:
        return nearest, False
    return number, not is_real or nearest == number


def _nearest_float(number: float | Decimal) -> float:
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf
    except ValueError:  # a signaling NaN
        return math.nan


class _SqlWriter(JsonWriter):
    """Writes one value with the forms of this module. `is_exact` is False if they lose a part."""

    def __init__(self) -> None:
        super().__init__(uses_marks=True)
        self.is_exact = True

    def write(self, json_type: JsonType, plain: Any, depth: int = 0) -> Json:
        if json_type.members and (selected := json_type.member_for(plain)):
            name, data = selected
            if not name.startswith(":"):  # the name of the member is lost
                self.is_exact = False
            return self.write(json_type.members[name], data, depth)
        if json_type.kind not in _CONVERTED or wire_of(plain) not in json_type.wires:
            return super().write(json_type, plain, depth)
        value = ANY.read(plain, 0)
        if isinstance(value, datetime):
            return self._write_time(value)
        if isinstance(value, timedelta):
            seconds = value.total_seconds()
            self.is_exact &= abs(value.days) < 50_000  # beyond that, a float loses microseconds
            return seconds
        if json_type.kind == "float" and type(value) is int:
            return super().write(json_type, plain, depth)
        number = _nearest_float(value)
        self.is_exact &= json_type.kind == "float" and math.isfinite(number)
        # JSON has no infinity and no NaN. Only a column has the first, and it has the depth 0.
        return None if math.isnan(number) or (depth and math.isinf(number)) else number

    def _write_time(self, moment: datetime) -> str:
        offset = moment.utcoffset()
        if offset is None:
            self.is_exact &= not moment.fold
            return moment.isoformat(" ")
        self.is_exact &= not offset and type(moment.tzinfo) is timezone
        local = moment.replace(tzinfo=None)
        try:
            return (local - offset).isoformat(" ")
        except OverflowError:  # within a day of the first or the last year
            return (datetime.min if local.year == 1 else datetime.max).isoformat(" ")  # noqa: DTZ901
