"""The JSON forms of values without parts: numbers, texts, bytes, times, enums and secrets.

`read_scalar` converts JSON to plain data, and `write_scalar` does the reverse. The forms are those
that pydantic writes. Reading is stricter than pydantic, which also takes "5" for an `int`, 0 for a
`datetime` and "yes" for a `bool`. Such a conversion hides a mistake of the caller, and would make
more unions ambiguous.

For some values pydantic raises an error or loses a part. `write_scalar` then returns an exact form,
together with the reason, so that a result can be refused:

    b"\\xff"                  {"$raftify": "hex", "value": "ff"}
    float("nan")             {"$raftify": "float", "value": "nan"}
    12:00 in Berlin          "2030-01-31T12:00:00+01:00[Europe/Berlin]", as in RFC 9557
    a time with `fold=1`     {"$raftify": "stored 021e...", "value": "02:30:00"}

Invariants:

- Reading the written JSON gives an equal value. Only a secret is not written.
- Reading never rounds. It refuses a number or a time with more digits than its type can hold.
- No error contains the value.
"""

from __future__ import annotations

import ipaddress
import math
import operator
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import reduce
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec.msgpack import Ext

from raftify.objects.values.forms.basic import Mismatch, wire_of
from raftify.objects.values.forms.budget import MAX_EXPONENT, MAX_NUMBER_BYTES
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.forms.zones import StoredZone, zone_named
from raftify.objects.values.json.model import SCALAR_FORMS, SECRETS, JsonType, choices_of
from raftify.objects.values.json.text import MAX_DIGITS, Json, marked, refuse, split_mark

#: Is shown in place of a secret, as pydantic does.
HIDDEN: Final = "**********"
#: The `problem` of a mark that a result omits, because its value alone is equal.
LABEL_ONLY: Final = "the offset has a name"

_TOO_MANY_DIGITS: Final = 10**MAX_DIGITS
#: Up to this number, a program that has only floats knows each digit of a whole number.
_MAX_EXACT_FLOAT: Final = 2**53
_MAX_SHOWN_CHOICES: Final = 30
_MINUTE: Final = timedelta(minutes=1)
_DAY: Final = r"\d{4}-\d\d-\d\d"
_CLOCK: Final = r"\d\d:\d\d(:\d\d(\.\d{1,6}(?P<rest>\d{0,30}))?)?([Zz]|[+-]\d\d:[0-5]\d(:\d\d)?)?"
_DATE: Final = re.compile(_DAY, re.ASCII)
_TIME: Final = re.compile(_CLOCK, re.ASCII)
_DATETIME: Final = re.compile(rf"{_DAY}[Tt ]{_CLOCK}(\[(?P<zone>[^]]+)])?", re.ASCII)
_DURATION: Final = re.compile(
    r"(-?)P(?=.)(?:(\d{1,20})Y)?(?:(\d{1,20})W)?(?:(\d{1,20})D)?"
    r"(?:T(?=.)(?:(\d{1,20})H)?(?:(\d{1,20})M)?(?:(\d{1,20})(?:\.(\d{1,6})0{0,30})?S)?)?",
    re.ASCII,
)
_DECIMAL: Final = re.compile(
    r"[+-]?((\d++(\.\d*+)?|\.\d++)([eE][+-]?\d{1,9})?|Infinity|s?NaN\d*+)", re.ASCII
)
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}")
_ADDRESSES: Final[dict[str, Callable[[str], object]]] = {
    name: kind for name, kind in vars(ipaddress).items() if name.startswith(("IPv4", "IPv6"))
}


class Written(NamedTuple):
    """The JSON of a value. `problem` says why pydantic's form is not exact, or is ""."""

    json: Json
    problem: str = ""


def read_scalar(json_type: JsonType, value: Json) -> Any:
    """Return the plain data for `value`, or raise Mismatch."""
    kind = json_type.kind
    if kind in ("enum", "flag"):
        return _read_member(json_type, value)
    if kind in SECRETS:
        return _read_secret(kind, value)
    if kind not in SCALAR_FORMS:
        return _read_text_class(json_type, value)
    if json_type.is_encoded:
        return _read_encoded(json_type, value)
    scalar = _read_marked(kind, value) if isinstance(value, dict) else _READERS[kind](value)
    is_huge = type(scalar) is int and abs(scalar) >= _TOO_MANY_DIGITS
    if json_type.names and (is_huge or ascii(scalar) not in json_type.names):
        raise Mismatch(_expected_choices(json_type))
    return SCALAR_FORMS[kind].write(scalar, 0)


def write_scalar(json_type: JsonType, plain: Any) -> Written:
    """Return the JSON for plain data with a wire of `json_type`, or raise Mismatch."""
    kind = json_type.kind
    if kind in SECRETS:
        return Written(HIDDEN, "JSON hides a secret: return `get_secret_value()`")
    if json_type.is_encoded:
        return _write_encoded(json_type, plain.encode() if kind == "str" else plain)
    if form := SCALAR_FORMS.get(kind):
        return _write_value(kind, form.read(plain, 0), plain)
    try:
        text = bytes(plain.data).decode()
        if json_type.values:
            return _write_member(json_type, text)
        return Written(int(text) if kind == "ByteSize" else text)
    except ValueError:
        raise Mismatch(f"invalid {kind:.60}") from None


def scalar_of(plain: Any) -> JsonType:
    """Return a type for the plain data of any scalar. Raise Mismatch for other data."""
    wire = wire_of(plain)
    if wire in (Extension.MEMBER, Extension.TEXT, Extension.SECRET):
        return JsonType("SecretStr" if wire == Extension.SECRET else "text")
    for kind in ("int", *SCALAR_FORMS):
        if wire in SCALAR_FORMS[kind].wires:
            return JsonType(kind)
    raise Mismatch("the data has an unknown type")


def _write_member(json_type: JsonType, text: str) -> Written:
    """Return the JSON of the member, or of the combination of flags, that is stored as `text`."""
    values = json_type.values
    if text in values:
        return Written(values[text])
    names = {*text.split("|")} - {""}
    if json_type.kind == "flag" and names <= values.keys():
        return Written(reduce(operator.or_, [values[name] for name in names], 0))
    return Written(marked("name", text), "its enum does not have this member")


def _write_encoded(json_type: JsonType, data: bytes) -> Written:
    if json_type.encoding is None:
        return Written(marked("hex", data.hex()), "only the class has its encoder")
    return Written(json_type.encoding.encode(data).decode())


def _write_value(kind: str, value: Any, plain: Any) -> Written:
    if type(value) is int and abs(value) >= _TOO_MANY_DIGITS:
        problem = f"the number has more than {MAX_DIGITS:,} digits: return it as a str"
        return Written(marked("hex", f"{value:x}"), problem)
    if kind == "Decimal":
        return Written(str(value).replace("e", "E"))
    if type(value) is float and not math.isfinite(value):
        problem = "JSON has no NaN and no infinity: return None for a missing number"
        return Written(marked("float", str(value)), problem)
    if isinstance(value, bytes | bytearray):
        return _write_bytes(bytes(value))
    if kind in ("datetime", "time"):
        return _write_time(kind, value, bytes(plain.data))
    if kind == "timedelta":
        return Written(_write_duration(value))
    return Written(str(value) if kind in ("UUID", "date") else value)


def _write_bytes(data: bytes) -> Written:
    try:
        return Written(data.decode())
    except UnicodeDecodeError:
        problem = "the bytes are not UTF-8: return them as a str, such as `value.hex()`"
        return Written(marked("hex", data.hex()), problem)


def _write_time(kind: str, value: datetime | time, data: bytes) -> Written:
    """Return the JSON of a time whose extension has the bytes `data`."""
    text = value.isoformat()
    zone = value.tzinfo
    if text.endswith("+00:00"):
        text = text.removesuffix("+00:00") + "Z"
    if zone is UTC:
        return Written(text)
    stored = f"stored {data.hex()}"
    if isinstance(zone, ZoneInfo | StoredZone) and zone.key != "UTC":
        problem = (
            "JSON has only the offset of a time, and not the name of its zone: call "
            "`astimezone(UTC)`, or return `isoformat()`"
        )
        text = f"{value.isoformat()}[{zone.key}]"
        # The text is exact only if this system has the rules that gave the stored offset.
        is_exact = kind == "datetime" and isinstance(zone, ZoneInfo)
        return Written(text if is_exact else marked(stored, text), problem)
    if (value.utcoffset() or _MINUTE) % _MINUTE:
        problem = "the offset of a time in JSON has only whole minutes: call `astimezone(UTC)`"
        return Written(marked(stored, text), problem)
    if zone is None and value.fold:
        problem = "JSON has no `fold`: give the time a zone, and call `astimezone(UTC)`"
        return Written(marked(stored, text), problem)
    if type(zone) is timezone and zone.tzname(None) != timezone(zone.utcoffset(None)).tzname(None):
        # `astimezone()` gives such a zone. Its name is only a label, so a result can omit it.
        return Written(marked(stored, text), LABEL_ONLY)
    return Written(text)


def _write_duration(value: timedelta) -> str:
    sign = "-" if value.days < 0 else ""
    length = abs(value)
    years, days = divmod(length.days, 365)
    minutes, seconds = divmod(length.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    day_part = "".join(f"{n}{unit}" for n, unit in ((years, "Y"), (days, "D")) if n)
    clock = "".join(f"{n}{unit}" for n, unit in ((hours, "H"), (minutes, "M")) if n)
    if seconds or length.microseconds or not length:
        clock += f"{seconds}.{length.microseconds:06}".rstrip("0").rstrip(".") + "S"
    return f"{sign}P{day_part}T{clock}" if clock else f"{sign}P{day_part}"


def _read_marked(kind: str, value: Json) -> object:
    """Return the value of a scalar with a mark."""
    word, rest, text = split_mark(value)
    if not word:
        return _READERS[kind](value)  # it raises the error for an object
    with suppress(ValueError):
        if type(text) is str and word == "hex" and kind in ("bytes", "bytearray"):
            return bytes.fromhex(text) if kind == "bytes" else bytearray.fromhex(text)
        if type(text) is str and word == "hex" and kind in ("int", "float", "Decimal"):
            if len(text) > 2 * MAX_NUMBER_BYTES:
                raise Mismatch(f"a number can have at most {MAX_NUMBER_BYTES:,} bytes")
            return int(text, 16)
        if word == kind == "float" and text in ("nan", "inf", "-inf"):
            return float(text)
        if word == "stored" and kind in ("datetime", "time"):
            return _read_stored_time(kind, bytes.fromhex(rest), value)
    raise Mismatch(f"the mark is not valid for {kind}")


def _read_stored_time(kind: str, data: bytes, value: Json) -> object:
    code = Extension.DATETIME if kind == "datetime" else Extension.TIME
    stored = SCALAR_FORMS[kind].read(Ext(code.value, data), 0)
    written = _write_time(kind, stored, data).json
    if split_mark(written)[2] != value["value"]:
        raise Mismatch("the time differs from its mark: replace the whole object with a string")
    return stored


def _read_none(value: Json) -> None:
    if value is not None:
        refuse("null", value)


def _read_bool(value: Json) -> bool:
    if type(value) is not bool:
        refuse("true or false", value)
    return value


def read_text(value: Json, expected: str = "a string") -> str:
    if type(value) is not str:
        refuse(expected, value)
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise Mismatch("the string has half of a surrogate pair: send valid Unicode") from None
    return value


def _read_int(value: Json) -> int:
    if type(value) is int:
        return value
    if type(value) not in (Decimal, float):
        refuse("an integer", value)
    # A program that has only floats can write 1000 as 1000.0 or as 1e3.
    if not -_MAX_EXACT_FLOAT <= value <= _MAX_EXACT_FLOAT or value != int(value):
        raise Mismatch("expected an integer: write it without a fraction and an exponent")
    return int(value)


def _read_float(value: Json) -> float:
    if type(value) in (int, float):
        return value  # type: ignore[no-any-return]
    if type(value) is not Decimal:
        refuse("a number", value)
    number = float(value)
    # Programs write a float with its shortest digits, or with more, as in 0.10000000000000001.
    decimals = len(value.as_tuple().digits) - 1
    if value != Decimal(repr(number)) and value != Decimal(f"{number:.{decimals}e}"):
        raise Mismatch("a float cannot hold this number exactly: round it, or use Decimal")
    return number


def _read_decimal(value: Json) -> Decimal:
    if type(value) in (int, float, Decimal):
        number = Decimal(repr(value) if type(value) is float else value)
    else:
        number = Decimal(_match(_DECIMAL, value, 'a decimal number such as "12.50"')[0])
    if len(str(number)) > MAX_NUMBER_BYTES:
        raise Mismatch(f"a Decimal can have at most {MAX_NUMBER_BYTES:,} characters")
    if abs(number.adjusted()) > MAX_EXPONENT:
        raise Mismatch(f"the exponent of a Decimal can be at most {MAX_EXPONENT:,}")
    return number


def _match(pattern: re.Pattern[str], value: Json, expected: str) -> re.Match[str]:
    match = pattern.fullmatch(read_text(value, expected))
    if match is None:
        raise Mismatch(f"expected {expected}")
    if match.groupdict().get("rest", "") and match["rest"].strip("0"):
        raise Mismatch("a time can have at most 6 digits after the seconds: round it")
    return match


def _parse_time(kind: Any, text: str) -> Any:
    try:
        return kind.fromisoformat(text.upper())
    except ValueError:  # its text has the value
        raise Mismatch(f"this {kind.__name__} does not exist") from None


def _read_date(value: Json) -> object:
    return _parse_time(date, _match(_DATE, value, 'a date such as "2030-01-31"')[0])


def _read_time(value: Json) -> object:
    return _parse_time(time, _match(_TIME, value, 'a time such as "12:00:00"')[0])


def _read_datetime(value: Json) -> datetime:
    match = _match(_DATETIME, value, 'a datetime such as "2030-01-31T12:00:00Z"')
    moment: datetime = _parse_time(datetime, match[0].partition("[")[0])
    if match["zone"] is None:
        return moment
    zone = zone_named(match["zone"])
    if zone is None:
        raise Mismatch("this system does not have the time zone: check its name, or omit it")
    for fold in (0, 1):
        local = moment.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == moment.utcoffset():
            return local
    raise Mismatch("the time needs the offset that its zone has at that time")


def _read_duration(value: Json) -> timedelta:
    expected = 'a duration such as "P1DT2H30M0.5S", without months, and exact to microseconds'
    sign, *numbers, fraction = _match(_DURATION, value, expected).groups("0")
    years, weeks, days, hours, minutes, seconds = map(int, numbers)
    seconds += (((years * 365 + weeks * 7 + days) * 24 + hours) * 60 + minutes) * 60
    microseconds = seconds * 1_000_000 + int(fraction.ljust(6, "0"))
    try:
        return timedelta(microseconds=-microseconds if sign else microseconds)
    except OverflowError:
        raise Mismatch("the duration is too long for a timedelta") from None


_READERS: Final[dict[str, Callable[[Json], object]]] = {
    "None": _read_none,
    "bool": _read_bool,
    "str": read_text,
    "bytes": lambda value: read_text(value).encode(),
    "bytearray": lambda value: bytearray(read_text(value).encode()),
    "int": _read_int,
    "float": _read_float,
    "Decimal": _read_decimal,
    "UUID": lambda value: UUID(_match(_UUID, value, "a UUID as a string")[0]),
    "date": _read_date,
    "time": _read_time,
    "datetime": _read_datetime,
    "timedelta": _read_duration,
}


def _expected_choices(json_type: JsonType) -> str:
    if len(json_type.names) > _MAX_SHOWN_CHOICES:
        return f"expected one of the {len(json_type.names)} values that the hint allows"
    return f"expected one of {', '.join(choices_of(json_type)):.300}"


def _read_member(json_type: JsonType, value: Json) -> Any:
    """Return the plain data of a member of an enum, or of a combination of flags."""
    word, _, marked_text = split_mark(value)
    if word == "name":
        text = marked_text
    else:
        text = _name_for_value(json_type, value) if json_type.values else value
    if type(text) is str:
        names = {*text.split("|")} - {""} if json_type.kind == "flag" else {text}
        if all(name in json_type.values or name in json_type.names for name in names):
            return Ext(Extension.MEMBER.value, "|".join(sorted(names)).encode())
    sums = ", or a combination of them" if json_type.kind == "flag" else ""
    raise Mismatch(_expected_choices(json_type) + sums)


def _name_for_value(json_type: JsonType, value: Json) -> str | None:
    """Return the stored name of the member with `value`, or the joined names of flags.

    The class of the enum is not called with `value`, because its `_missing_` could choose any
    member.
    """
    if type(value) is Decimal:
        value = _read_float(value)
    if type(value) in (str, int, float, bool) and value in json_type.names_by_value:
        name = json_type.names_by_value[value]
        # Python regards True as equal to 1.
        is_bool = type(json_type.values[name]) is bool
        return name if is_bool == (type(value) is bool) else None
    if json_type.kind != "flag" or type(value) is not int:
        return None
    flags = {name: bits for name, bits in json_type.values.items() if bits and bits & value == bits}
    return "|".join(flags) if reduce(operator.or_, flags.values(), 0) == value else None


def _read_encoded(json_type: JsonType, value: Json) -> str | bytes:
    """Return the value of a type such as `Base64Bytes`."""
    encoding = json_type.encoding
    with suppress(ValueError):
        if split_mark(value)[0] == "hex":
            data = bytes.fromhex(read_text(value["value"]))
            return data.decode() if json_type.kind == "str" else data
        if encoding is not None:
            text = read_text(value).encode()
            data = encoding.decode(text)
            # A decoder of base64 skips the characters that it does not know.
            if encoding.encode(data).rstrip(b"=") == text.rstrip(b"="):
                return data.decode() if json_type.kind == "str" else data
    if encoding is None:
        raise Mismatch('only the class has its encoder: give the value with the mark "hex"')
    raise Mismatch(f"expected a string in {encoding.name}")


def _read_secret(kind: str, value: Json) -> Any:
    if value == HIDDEN:
        raise Mismatch("these asterisks only hide a secret: give the secret itself")
    if kind == "SecretBytes":
        data = read_scalar(JsonType("bytes"), value)
    else:
        data = read_text(value).encode()
    return Ext(Extension.SECRET.value, data)


def _read_text_class(json_type: JsonType, value: Json) -> Any:
    """Return the plain data of a path, an address, a URL or a size."""
    kind = json_type.kind
    text = str(_read_int(value)) if kind == "ByteSize" else read_text(value)
    form = json_type.form
    try:
        if form is not None:
            return form.write(form.read(Ext(Extension.TEXT.value, text.encode()), 0), 0)
        # Without the class, only the leader can check a URL.
        return Ext(Extension.TEXT.value, str(_ADDRESSES.get(kind, str)(text)).encode())
    except (Mismatch, ValueError):  # its text has the value
        raise Mismatch(f"expected a valid {kind:.60}") from None
