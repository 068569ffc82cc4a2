"""Generates the arguments of commands and queries from their type hints and earlier results."""

from __future__ import annotations

import dataclasses
import inspect
import math
import re
from collections import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from ipaddress import ip_address, ip_interface, ip_network
from itertools import islice
from random import Random
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)
from uuid import UUID

from raftify.errors import ConfigError
from raftify.errors.arguments import require_extra, signature_of
from raftify.objects.values.forms.resolution import (
    Reference,
    expand_alias,
    hints_of,
    in_subclass,
    is_alias,
)
from raftify.objects.values.methods import Method

#: The results of a run, by the names of their variables.
Results = dict[str, Any]

#: A seed uses this many values of each type or strategy, so that its calls use the same keys.
_POOL_SIZE: Final = 4
_ATTEMPTS: Final = 100
#: Collections at this level are as short as possible, and results are not searched below it.
_MAX_DEPTH: Final = 4
#: A larger result is not used again, because it could grow with each call.
_MAX_REUSED_CHARACTERS: Final = 300
#: The numbers are small, because a command can use them as a size or add them up.
_VALUES: Final[dict[object, Sequence[Any]]] = {
    Any: (None, True, 0, 2, 0.5, "a", "b"),
    NoneType: (None,),
    bool: (False, True),
    int: (0, 1, 2, 3, 5, 10, 100, -1),
    float: (0.0, 0.1, 0.5, 1.0, 2.5, 60.0, -1.0, math.inf, math.nan),
    str: ("a", "b", "c", "ab", "A", "", "a/b", "é ", "a@example.org"),
    bytes: (b"a", b"b", b"ab", b"", b"\0\xff"),
    bytearray: (bytearray(b"a"), bytearray()),
    datetime: [datetime(year, 1, 1, tzinfo=UTC) for year in (1970, 2029, 2030, 2031)],
    date: (date(2028, 2, 29), date(2030, 1, 1), date(2030, 12, 31)),
    time: (time.min, time(12), time.max),
    timedelta: [timedelta(seconds=seconds) for seconds in (0, 0.5, 3, 86_400, -1)],
    UUID: [UUID(int=number, version=4) for number in range(4)],
    Decimal: [*map(Decimal, ("0", "0.01", "1", "2.50", "100", "-1"))],
}
_PAST: Final = [datetime(year, 1, 1, tzinfo=UTC) for year in (1971, 2000, 2020)]
_FUTURE: Final = [datetime(year, 1, 1, tzinfo=UTC) for year in (2200, 2201, 2300)]
#: Hints of pydantic whose values have another class. pydantic compares with the real clock.
_PYDANTIC_VALUES: Final[dict[str, Sequence[Any]]] = {
    "AwareDatetime": _VALUES[datetime],
    "NaiveDatetime": [value.replace(tzinfo=None) for value in _VALUES[datetime]],
    "PastDatetime": _PAST,
    "FutureDatetime": _FUTURE,
    "PastDate": [value.date() for value in _PAST],
    "FutureDate": [value.date() for value in _FUTURE],
    "EmailStr": ("a@example.org", "b@example.org"),
    "IPvAnyAddress": (ip_address("10.0.0.1"), ip_address("::1")),
    "IPvAnyInterface": (ip_interface("10.0.0.1/8"), ip_interface("::1/64")),
    "IPvAnyNetwork": (ip_network("10.0.0.0/8"), ip_network("2001:db8::/32")),
    "JsonValue": _VALUES[Any],
}
#: The arguments for a class of pydantic or of the standard library, by a pattern of its name.
_TEXTS: Final[dict[str, Sequence[str | bytes]]] = {
    "ByteSize": ("0", "1", "1024"),
    "SecretBytes": _VALUES[bytes],
    "(Any|AnyHttp|Http)?Url": ("https://example.org/", "http://example.org/a?b=c"),
    "(Any)?WebsocketUrl": ("wss://example.org/",),
    "FileUrl": ("file:///a",),
    r"\w*Path": ("a", "a/b", "/a", ".."),
    "IPv4(Address|Interface|Network)": ("10.0.0.1", "127.0.0.1"),
    "IPv6(Address|Interface|Network)": ("::1", "2001:db8::1"),
}
_BOUNDS: Final = {
    "gt": lambda value, bound: value > bound,
    "ge": lambda value, bound: value >= bound,
    "lt": lambda value, bound: value < bound,
    "le": lambda value, bound: value <= bound,
}


class Expression(NamedTuple):
    """An argument as code. `evaluate` creates it in each run from the results of that run."""

    code: str
    evaluate: Callable[[Results], Any]


class Arguments(NamedTuple):
    """The arguments of one generated call."""

    positional: list[Expression]
    named: dict[str, Expression]

    @property
    def code(self) -> str:
        named = [
            f"{name}={part.code}" if name.isidentifier() else f"**{{{name!r}: {part.code}}}"
            for name, part in self.named.items()
        ]
        return ", ".join([*(part.code for part in self.positional), *named])

    def evaluate(self, results: Results) -> tuple[tuple[Any, ...], dict[str, Any]]:
        return (
            tuple(part.evaluate(results) for part in self.positional),
            {name: part.evaluate(results) for name, part in self.named.items()},
        )


def examples_by_name(methods: Sequence[Method], strategies: Mapping[str, Any]) -> Results:
    """Return values of each strategy. Raise ConfigError if one is invalid."""
    names = {key for m in methods for p in _parameters(m) for key in (p.name, f"{m.name}.{p.name}")}
    for name, strategy in strategies.items():
        if name not in names or not hasattr(strategy, "flatmap"):
            raise ConfigError(
                f"strategies[{name!r}] is invalid: the value must be a strategy of hypothesis, "
                f"and the key one of {', '.join(sorted(names))}"
            )
    return {name: _examples(strategy) for name, strategy in strategies.items()}


class ArgumentGenerator:
    """The arguments of one seed. `examples` replaces the values of some parameters."""

    def __init__(self, random: Random, examples: Mapping[str, Sequence[Any]]) -> None:
        self._random, self._examples = random, examples
        self._pools: dict[object, list[Any]] = {}
        self._uses_pools = True
        #: The parts of earlier results, by their type and by the method that returned them.
        self._earlier: dict[type, dict[str, list[Expression]]] = {}

    def draw(self, method: Method, results: Results) -> Arguments:
        """Return valid arguments, or raise ConfigError."""
        for attempt in range(_ATTEMPTS):
            self._uses_pools = attempt < 10  # a validator can reject a whole pool
            try:
                arguments = self._arguments(method)
                method.encode_call(*arguments.evaluate(results))
            except Exception as error:  # noqa: BLE001 - a validator can raise any
                problem = str(error)
            else:
                return arguments
        raise ConfigError(
            f"cannot generate the arguments of {method.label} ({problem}): pass valid ones with "
            "`strategies`"
        )

    def draw_result(self, effect: Method, then: Method | None, results: Results) -> Expression:
        """Return a result of `effect` for its command `then`, or raise ConfigError."""
        if then is None:
            return Expression("", lambda _: None)
        first = _parameters(then)[0]
        if key := self._example_key(then, first.name):
            return self._choose(key, self._examples[key])
        hint = hints_of(effect.function, effect.label).get("return", Any)
        for attempt in range(_ATTEMPTS):
            self._uses_pools = attempt < 10
            try:
                result = self._of(first.annotation if hint is Any else hint, {}, 0)
                result.evaluate(results)
            except Exception as error:  # noqa: BLE001 - a validator can raise any
                problem = str(error)
            else:
                return result
        raise ConfigError(
            f"cannot generate a result of the effect {effect.name} ({problem}): pass valid ones "
            f'with strategies={{"{then.name}.{first.name}": ...}}'
        )

    def _example_key(self, method: Method, name: str) -> str:
        return next((key for key in (f"{method.name}.{name}", name) if key in self._examples), "")

    def remember(self, method: Method, variable: str, value: object) -> None:
        """Use the result `value` and its parts in later arguments."""
        for part, kind in _parts(Expression(variable, lambda results: results[variable]), value, 0):
            self._earlier.setdefault(kind, {}).setdefault(method.name, []).append(part)

    def _arguments(self, method: Method) -> Arguments:
        arguments = Arguments([], {})
        for parameter in _parameters(method):
            name, is_positional = parameter.name, parameter.kind is parameter.POSITIONAL_ONLY
            if key := self._example_key(method, name):
                part = self._choose(key, self._examples[key])
            elif not is_positional and parameter.default is not parameter.empty and self._omits():
                continue
            else:
                part = self._of(parameter.annotation, {}, 0)
            if is_positional:
                arguments.positional.append(part)
            else:
                arguments.named[name] = part
        return arguments

    def _omits(self) -> bool:
        return self._random.random() < 0.3

    def _choose(self, key: object, values: Sequence[Any]) -> Expression:
        if not values:
            raise ValueError(f"no value of {key} was found")
        if key not in self._pools:
            self._pools[key] = self._random.sample(values, min(len(values), _POOL_SIZE))
        value = self._random.choice(self._pools[key] if self._uses_pools else values)
        return Expression(repr(value), lambda _: value)

    def _of(self, hint: Any, limits: dict[str, Any], depth: int) -> Expression:
        """Return a value of `hint`. `limits` has the constraints of msgspec or pydantic."""
        origin, parts, random = get_origin(hint), get_args(hint), self._random
        if depth > 4 * _MAX_DEPTH:
            raise ValueError("the value has too many levels")
        if origin is Annotated:
            return self._of(parts[0], limits | _limits(parts[1:]), depth)
        if origin in (Union, UnionType):
            return self._of(random.choice(parts), limits, depth)
        if origin is Literal:
            return self._choose(hint, parts)
        if inner := _meaning(hint):
            return self._of(inner, limits, depth)
        kind = NoneType if hint is None else origin or hint
        if kind in self._earlier and self._uses_pools and random.random() < 0.5:
            candidates = random.choice([*self._earlier[kind].values()])
            return random.choice(candidates[-random.choice((1, 4, 100)) :])
        if isinstance(kind, type) and issubclass(kind, Enum):
            return self._choose(kind, [*kind])
        if kind in _VALUES:
            return self._choose((kind, *limits.items()), _scalars(kind, *limits.items()))
        if (fields := _fields(kind, parts if hasattr(kind, "__parameters__") else ())) is not None:
            named = {
                name: self._of(field, {}, depth + 1)
                for name, (field, is_required) in fields.items()
                if is_required or not (depth > _MAX_DEPTH or self._omits())
            }
            return _create(kind, Arguments([], named))
        if isinstance(kind, type) and issubclass(kind, abc.Iterable):
            return self._collection(kind, parts, limits, depth + 1)
        return self._library_value(kind, limits, depth)

    def _library_value(self, kind: Any, limits: dict[str, Any], depth: int) -> Expression:
        name = getattr(kind, "__name__", "")
        if name in _PYDANTIC_VALUES:
            return self._choose(kind, _PYDANTIC_VALUES[name])
        if name == "SecretStr":
            return _create(kind, Arguments([self._of(str, limits, depth)], {}))
        for pattern, texts in _TEXTS.items():
            if re.fullmatch(pattern, name):
                return _create(kind, Arguments([self._choose(kind, texts)], {}))
        return self._of(str, limits, depth)  # a validator may accept a string

    def _collection(
        self, kind: Any, hints: tuple[Any, ...], limits: dict[str, Any], depth: int
    ) -> Expression:
        low = limits.get("min_length", 0)
        high = min(low + (3 if depth < _MAX_DEPTH else 0), limits.get("max_length", low + 3))
        count = self._random.randint(low, high)
        if issubclass(kind, abc.Mapping):
            pair = hints if len(hints) == 2 else (*(hints or [str]), int)
            items = [_list(tuple, [self._of(h, {}, depth) for h in pair]) for _ in range(count)]
            return _create(
                dict if inspect.isabstract(kind) else kind, Arguments([_list(list, items)], {})
            )
        if kind is not tuple or not hints or hints[-1] is ...:
            hints = (hints[0] if hints else Any,) * count
        items = [self._of(hint, {}, depth) for hint in hints]
        if inspect.isabstract(kind):
            kind = set if issubclass(kind, abc.Set) else list
        if kind in (list, tuple):
            return _list(kind, items)
        return _create(kind, Arguments([_list(list, items)], {}))


def _list(kind: Any, items: list[Expression]) -> Expression:
    code = ", ".join(item.code for item in items)
    return Expression(
        f"[{code}]" if kind is list else f"({code}{',' * (len(items) == 1)})",
        lambda results: kind(item.evaluate(results) for item in items),
    )


def _create(kind: Any, arguments: Arguments) -> Expression:
    def evaluate(results: Results) -> object:
        args, kwargs = arguments.evaluate(results)
        return kind(*args, **kwargs)

    return Expression(f"{kind.__name__}({arguments.code})", evaluate)


@cache
def _parameters(method: Method) -> list[inspect.Parameter]:
    hints = method.parameters
    _, *parameters = signature_of(method.function).parameters.values()
    return [parameter.replace(annotation=hints[parameter.name]) for parameter in parameters]


def _meaning(hint: Any) -> Any:
    """Return the hint for which a `NewType` or an alias stands, or None."""
    if isinstance(hint, Reference):
        return hint.expand(hint.text)
    if is_alias(get_origin(hint) or hint) and hint.__name__ not in _PYDANTIC_VALUES:
        return expand_alias(hint, hint.__name__)
    return getattr(hint, "__supertype__", None)


@cache
def _fields(kind: Any, arguments: tuple[Any, ...]) -> dict[str, tuple[Any, bool]] | None:
    """Return the hint of each keyword that creates a `kind`, and whether it is required."""
    if hasattr(kind, "model_fields"):
        hints = in_subclass({n: f.annotation for n, f in kind.model_fields.items()}, kind, ())
        return {
            (field.validation_alias if isinstance(field.validation_alias, str) else name): (
                Annotated[hints[name], field],
                field.is_required(),
            )
            for name, field in kind.model_fields.items()
        }
    if is_typeddict(kind):
        hints = in_subclass(get_type_hints(kind), kind, arguments)
        return {name: (hint, name in kind.__required_keys__) for name, hint in hints.items()}
    if _field_names(kind) is None:
        return None
    hints = hints_of(kind, kind.__name__, arguments)
    return {
        name: (hints.get(name, Any), parameter.default is parameter.empty)
        for name, parameter in signature_of(kind).parameters.items()
    }


def _field_names(kind: Any) -> Sequence[str] | None:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    names = (getattr(kind, name, None) for name in ("model_fields", "__struct_fields__", "_fields"))
    return next(([*found] for found in names if found is not None), None)


def _limits(annotations: Sequence[object]) -> dict[str, Any]:
    found = {}
    for annotation in annotations:
        found.update(_limits(getattr(annotation, "metadata", ())))
        for name in (*_BOUNDS, "min_length", "max_length", "pattern", "multiple_of"):
            if (value := getattr(annotation, name, None)) is not None:
                found[name] = value
    return found


@cache
def _scalars(kind: Any, *constraints: tuple[str, Any]) -> Sequence[Any]:
    values, limits = _VALUES[kind], dict(constraints)
    if kind is str and "pattern" in limits:
        return _matches(limits["pattern"])
    if kind in (str, bytes):
        low, high = limits.get("min_length", 0), limits.get("max_length")
        return [value.ljust(low, values[0])[:high] for value in values]
    bounds = {name: limits[name] for name in _BOUNDS if name in limits}
    if kind in (int, float, Decimal):
        unit = kind(str(limits.get("multiple_of", 1)))
        edges = [kind(str(bound) if kind is Decimal else bound) for bound in bounds.values()]
        if "multiple_of" in limits:
            values = [unit * number for number in _VALUES[int]]
            edges = [edge // unit * unit for edge in edges]
        elif kind is not int and len(edges) == 2:
            values = [*values, sum(edges) / 2]
    elif kind in (datetime, date, timedelta):
        unit, edges = timedelta(days=1), [*bounds.values()]
        if any(getattr(edge, "tzinfo", UTC) is None for edge in edges):
            values = _PYDANTIC_VALUES["NaiveDatetime"]
    else:
        return values
    near = [edge + step * unit for edge in edges for step in (-1, 0, 1)]
    return [v for v in (*values, *near) if all(_BOUNDS[n](v, b) for n, b in bounds.items())]


def _parts(whole: Expression, value: Any, depth: int) -> Iterator[tuple[Expression, type]]:
    """Yield `whole` and its parts with their types. Their code has positions, not their keys."""
    code, get, kind = whole.code, whole.evaluate, type(value)
    inner: list[tuple[Expression, object]] = []

    def add(text: str, select: Callable[[Any, Any], object], key: object) -> None:
        with suppress(AttributeError, TypeError):
            inner.append((Expression(text, lambda r: select(get(r), key)), select(value, key)))

    if (names := _field_names(kind)) is not None:
        for name in names:
            add(f"{code}.{name}", getattr, name)
    elif isinstance(value, abc.Collection) and kind not in _VALUES and not isinstance(value, Enum):
        for i in range(min(len(value), _POOL_SIZE)):
            text = code if isinstance(value, abc.Sequence) else f"list({code})"
            add(f"{text}[{i}]", lambda v, n: next(islice(v, n, None)), i)
            if isinstance(value, dict):
                add(f"list({code}.values())[{i}]", lambda v, n: [*v.values()][n], i)
    is_single = names is not None or kind in _VALUES
    if is_single and kind not in (NoneType, bool) and _is_small(value):
        yield whole, kind
    if depth < _MAX_DEPTH:
        for part, part_value in inner:
            yield from _parts(part, part_value, depth + 1)


def _is_small(value: object) -> bool:
    if isinstance(value, int):
        return value.bit_length() <= 128
    return len(repr(value)) <= _MAX_REUSED_CHARACTERS


def _matches(pattern: str) -> list[str]:
    require_extra("testing", "hypothesis", "`check` with a pattern")
    from hypothesis import strategies  # noqa: PLC0415 - optional

    return _examples(strategies.from_regex(pattern, fullmatch=True))


def _examples(strategy: Any) -> list[Any]:
    import hypothesis  # noqa: PLC0415 - optional, and slow to import

    found = []

    @hypothesis.seed(0)
    @hypothesis.settings(
        max_examples=100,
        database=None,
        deadline=None,
        phases=[hypothesis.Phase.generate],
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(strategy)
    def collect(value: object) -> None:
        found.append(value)

    with suppress(hypothesis.errors.Unsatisfiable):
        collect()
    return found
