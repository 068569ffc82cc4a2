"""Generates calls of commands and queries from their type hints."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from random import Random
from typing import Any, Final
from uuid import UUID

from msgspec import inspect as types

from raftify.errors import ConfigError
from raftify.model.schema.definition import Definition
from raftify.model.schema.methods import Method
from raftify.testing.objects.sequential import MethodCall

try:
    import hypothesis
    from hypothesis import strategies as st
except ImportError as error:
    raise ConfigError("`check` needs hypothesis: pip install 'raftify-py[testing]'") from error

Strategies = Mapping[str, st.SearchStrategy[Any]]

#: A seed uses this many values of each type or strategy, so that its calls use the same keys.
_POOL_SIZE: Final = 4
#: Maximum number of different calls of each method in a seed.
_EXAMPLES: Final = 16
#: The numbers are small, because a command can use them as a size or add them up.
_VALUES: Final[dict[type, Sequence[Any]]] = {
    types.AnyType: (None, True, 0, 2, 0.5, "a", "b", ("a", 1)),
    types.NoneType: (None,),
    types.BoolType: (False, True),
    types.IntType: (0, 1, 2, 3, 5, 10, 100, -1),
    types.FloatType: (0.0, 0.1, 0.5, 1.0, 2.5, 60.0, -1.0, math.inf, math.nan),
    types.StrType: ("a", "b", "c", "ab", "A", "", "a/b", "é "),
    types.BytesType: (b"a", b"b", b"ab", b"", b"\0\xff"),
    types.ByteArrayType: (b"a", b"b", b""),
    types.DateTimeType: [datetime(year, 1, 1, tzinfo=UTC) for year in (1970, 2029, 2030, 2031)],
    types.DateType: (date(2028, 2, 29), date(2030, 1, 1), date(2030, 12, 31)),
    types.TimeType: (time.min, time(12), time.max),
    types.TimeDeltaType: [timedelta(seconds=seconds) for seconds in (0, 0.5, 3, 86_400, -1)],
    types.UUIDType: [UUID(int=number, version=4) for number in range(4)],
    types.DecimalType: [*map(Decimal, ("0", "0.01", "1", "2.50", "100", "-1"))],
}


class CallGenerator:
    """The calls of one seed.

    Raises:
        ConfigError: `strategies` is invalid, or no valid arguments were found for a method.
    """

    def __init__(self, definition: Definition, strategies: Strategies, seed: int) -> None:
        self._random = Random(f"{seed}/calls")
        self._pools: dict[str, st.SearchStrategy[Any]] = {}
        methods = [*definition.commands.values(), *definition.queries.values()]
        names = {key for m in methods for p in m.parameters for key in (p, f"{m.name}.{p}")}
        self._own = {}
        for name, strategy in strategies.items():
            if name not in names or not isinstance(strategy, st.SearchStrategy):
                raise ConfigError(
                    f"strategies[{name!r}] is invalid: the value must be a strategy of "
                    f"hypothesis, and the key one of {', '.join(sorted(names))}"
                )
            self._own[name] = self._pool(repr(strategy), self._examples(strategy))
        self._calls = [self._calls_of(m, is_query=m.name in definition.queries) for m in methods]
        # With equal weights, a queue would stay short in all seeds.
        self._weights = [self._random.choice([1, 2, 5]) for _ in methods]

    def draw(self) -> MethodCall:
        return self._random.choice(self._random.choices(self._calls, self._weights)[0])

    def _calls_of(self, method: Method, *, is_query: bool) -> list[MethodCall]:
        own, calls, problem = self._own, [], "all values were rejected"
        parts = [
            own.get(f"{method.name}.{name}", own.get(name, self._of(types.type_info(hint), ())))
            for name, hint in method.parameters.items()
        ]
        for values in self._examples(st.tuples(*parts)):
            try:
                calls.append(MethodCall(method, values, is_query=is_query))
            except ConfigError as error:
                problem = str(error)
        if not calls:
            raise ConfigError(
                f"cannot generate the arguments of {method.label} ({problem}): pass valid ones "
                "with `strategies`"
            )
        return calls

    def _examples(self, strategy: st.SearchStrategy[Any]) -> list[Any]:
        found = []

        @hypothesis.seed(self._random.getrandbits(64))
        @hypothesis.settings(
            max_examples=_EXAMPLES,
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

    def _pool(self, key: str, values: Sequence[Any]) -> st.SearchStrategy[Any]:
        chosen = self._random.sample(values, min(len(values), _POOL_SIZE))
        return self._pools.setdefault(key, st.sampled_from(chosen) if chosen else st.nothing())

    def _of(self, hint: types.Type, outer: tuple[type, ...]) -> st.SearchStrategy[Any]:
        """Return values whose encoding matches `hint`, which is a part of the classes `outer`."""
        of = partial(self._of, outer=outer)
        match hint:
            case types.Metadata():
                return of(hint.type)
            case types.UnionType():
                return st.one_of([*map(of, hint.types)])
            case types.TupleType():
                return st.tuples(*map(of, hint.item_types))
            case types.CollectionType():
                return _several(of(hint.item_type), hint).map(tuple)
            case types.DictType():
                return _several(st.tuples(of(hint.key_type), of(hint.value_type)), hint).map(dict)
            case types.DataclassType() | types.NamedTupleType() | types.TypedDictType():
                if outer.count(hint.cls) > 1:
                    return st.nothing()
                fields = {f.name: self._of(f.type, (*outer, hint.cls)) for f in hint.fields}
                return st.fixed_dictionaries(fields).map(partial(_build, hint.cls))
            case types.StrType(pattern=str(pattern)):
                return self._pool(
                    repr(hint), self._examples(st.from_regex(pattern, fullmatch=True))
                )
        return self._pool(repr(hint), _scalars(hint))


def _scalars(hint: types.Type) -> Sequence[Any]:
    """Return values for `hint` within the limits of its `msgspec.Meta`."""
    values = _VALUES.get(type(hint), ())
    match hint:
        case types.EnumType():
            return list(hint.cls)
        case types.LiteralType():
            return hint.values
        case types.IntType() | types.FloatType():
            limits = [n for n in (hint.ge, hint.gt, hint.le, hint.lt) if n is not None]
            return [
                n
                for n in (*values, *(limit + step for limit in limits for step in (-1, 0, 1)))
                if (hint.ge is None or n >= hint.ge) and (hint.gt is None or n > hint.gt)
                if (hint.le is None or n <= hint.le) and (hint.lt is None or n < hint.lt)
            ]
        case types.StrType() | types.BytesType():
            return [value.ljust(hint.min_length or 0)[: hint.max_length] for value in values]
    return values


def _several(
    items: st.SearchStrategy[Any], hint: types.CollectionType | types.DictType
) -> st.SearchStrategy[list[Any]]:
    if items.is_empty:
        return st.just([])
    size = hint.min_length or 0
    return st.lists(items, min_size=size, max_size=min(size + 3, hint.max_length or size + 3))


def _build(kind: Callable[..., object], fields: dict[str, object]) -> object:
    try:
        return kind(**fields)
    except Exception:  # noqa: BLE001 - `__post_init__` can raise any
        hypothesis.reject()
