"""The two written forms of a state of dataclasses: its snapshot, and its text for comparisons.

`StateText` gives the text. A snapshot needs it for the defaults of its fields, and has lines of
JSON:

    {"format":1,"classes":{"":{"accounts":"dict0()"},"Account":{"owner":null,"cents":"0"}}}
    ["a","Ann",5,["Account",2],"b",[0],["dict",4],["",1]]

The first line has the fields of each class, with the texts of their constant defaults. The other
lines fill a stack. `["Account",2]` replaces the last two values by an object with these parts.
`[0]` is the first such object again. A line is short, so no call holds the GIL for long.

Invariants:

- Reading creates only the types of `StateClasses`. It calls no code of the program, except
  `default_factory`, `__hash__` and `__eq__`.
- A reader drops an unknown field only if it has the writer's default. It takes a missing field only
  from a constant default. Otherwise it raises UnsupportedSnapshot.
"""

from __future__ import annotations

import json
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final
from zlib import crc32

from raftify.errors import ConfigError, UnsupportedSnapshot
from raftify.errors.arguments import plain_number
from raftify.state_machine.dataclass.classes import StateClasses, Unknown, constant_defaults
from raftify.state_machine.values import (
    COLLECTIONS,
    CONVERSIONS,
    FIELDS_SET,
    IMMUTABLE,
    INT_LIMIT,
    PLAIN,
    create_model,
    is_model,
)

_FORMAT: Final = 1
_MAX_DEPTH: Final = 100
#: A line ends after this many values, or characters in its texts.
_LINE_VALUES: Final = 10_000
_LINE_CHARACTERS: Final = 1 << 20
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))

#: A sample has about this many items of a collection. Nested collections share that number.
_SAMPLE_ITEMS: Final = 2_000
_MIN_SAMPLE_ITEMS: Final = 16
_ALL_ITEMS: Final = sys.maxsize
_LONG_TEXT: Final = 1_000
_SETS: Final = frozenset({set, frozenset})
_UNORDERED: Final = _SETS | {dict, Counter}


class _Refusal(Exception):
    """A value cannot be written. `path` grows while the exception passes its containers."""

    path = ""


def write_state(classes: StateClasses, state: object, write: Callable[[bytes], object]) -> None:
    """Pass the lines of a snapshot to `write`. Raise ConfigError if a restore would differ."""
    text, names = StateText(classes), classes.names
    line: list[Any] = []
    #: The position of each mutable object among all objects that have parts, by its id.
    positions: dict[int, int] = {}
    count = characters = 0

    def write_line(content: object) -> None:
        write(_ENCODER.encode(content).encode(errors="surrogatepass") + b"\n")

    def put(value: object, depth: int) -> None:
        nonlocal count, characters
        value = value if type(value) in names else plain_number(value)
        if type(value) is float or (type(value) is int and abs(value) < INT_LIMIT):
            line.append(value)
            return
        try:
            parts = classes.parts(value)
        except ConfigError as error:
            raise _Refusal(error) from None
        if depth > _MAX_DEPTH:
            raise _Refusal(f"is in a cycle, or below {_MAX_DEPTH} levels: refer to it by a key")
        for part in parts:
            if type(part) is str:
                line.append(part)
                characters += len(part)
            elif type(part) in PLAIN or (type(part) is int and abs(part) < INT_LIMIT):
                line.append(part)
            elif id(part) in positions:
                line.append([positions[id(part)]])
            else:
                try:
                    put(part, depth + 1)  # noqa: F821 - it is deleted after the last call
                except _Refusal as refusal:
                    refusal.path = _step(classes, value, part) + refusal.path
                    raise
            if len(line) > _LINE_VALUES or characters > _LINE_CHARACTERS:
                write_line(line)
                line.clear()
                characters = 0
        line.append((names[type(value)], len(parts)))
        if type(value) not in IMMUTABLE:  # only then can the program observe that it is shared
            positions[id(value)] = count
        count += 1

    defaults = {names[kind]: text.defaults(kind) for kind in classes.fields}
    write_line({"format": _FORMAT, "classes": defaults})
    try:
        put(state, 0)
    except _Refusal as refusal:
        raise ConfigError(f"{classes.root.__name__}{refusal.path:.200} {refusal}") from None
    finally:
        # `put` refers to itself, so `positions` would stay until a full garbage collection.
        del put
    write_line(line)


def _step(classes: StateClasses, container: Any, part: object) -> str:
    """Return the part of a path that leads from `container` to `part`, such as ".owner"."""
    if type(container) in classes.fields:
        names = classes.fields[type(container)]
        return next((f".{name}" for name in names if getattr(container, name) is part), "")
    if isinstance(container, dict | list | tuple | deque):
        items = container.items() if isinstance(container, dict) else enumerate(container)
        for key, value in items:
            if value is part:
                return f"[{key!r:.40}]"
    return "{...}"  # a key, or an item of a set


def read_state(classes: StateClasses, file: Iterable[bytes]) -> Any:
    """Return a new instance of the root class, without its local attributes.

    Raises:
        UnsupportedSnapshot: this release would lose or lack data.
        ValueError: the file is no complete snapshot.
    """
    lines = map(json.loads, file)
    header = next(lines, None)
    if not isinstance(header, dict) or header.get("format") != _FORMAT:
        raise UnsupportedSnapshot("it does not have the format of this DataclassStateMachine")
    reader = _Reader(classes)
    joins = {kind.__name__: each.join for kind, each in CONVERSIONS.items()}
    joins |= {name: reader.joiner(name, written) for name, written in header["classes"].items()}
    stack: list[Any] = []
    objects: list[Any] = []
    for token in chain.from_iterable(lines):
        if type(token) is not list:
            stack.append(token)
        elif len(token) == 1:
            stack.append(objects[token[0]])
        else:
            start = len(stack) - token[1]
            value = joins[token[0]](stack[start:])
            del stack[start:]
            stack.append(value)
            objects.append(value)
    if len(stack) != 1 or type(stack[0]) is not classes.root:
        raise ValueError("the snapshot is incomplete")
    if reader.has_unknown:
        try:
            write_state(classes, stack[0], len)
        except ConfigError as error:  # an `Unknown` is in a field that this release has
            raise UnsupportedSnapshot(str(error)) from None
    return stack[0]


class _ModelParts:
    """Collects the parts of a model, which accepts no single attributes before it is complete."""


class _Reader:
    """Makes objects of this release from the parts that any release has written."""

    def __init__(self, classes: StateClasses) -> None:
        self._fields = classes.fields
        self._kinds = {name: kind for kind, name in classes.names.items()}
        self._text = StateText(classes)
        self.has_unknown = False

    def joiner(self, name: str, written: dict[str, str | None]) -> Callable[[list[Any]], object]:
        """Return the function for the class `name`, which had the fields in `written`."""
        kind = self._kinds.get(name)
        if kind is None:
            return lambda parts: self._unknown(self._text.of_record(name, written, parts))
        if issubclass(kind, Enum):
            return partial(self._join_enum, kind)
        if is_model(kind):
            join = self._record_joiner(kind, written, _ModelParts)
            return lambda parts: create_model(kind, vars(join(parts)))
        return self._record_joiner(kind, written, kind)

    def _unknown(self, text: str) -> Unknown:
        self.has_unknown = True
        return Unknown(text)

    def _join_enum(self, kind: type[Enum], parts: list[Any]) -> object:
        if parts[0] in kind.__members__:
            return kind[parts[0]]
        return self._unknown(self._text.of_record(kind.__name__, {"name": None}, parts))

    def _record_joiner(
        self, kind: type, written: dict[str, str | None], created: type
    ) -> Callable[[list[Any]], object]:
        """Return a function that makes a `created` with an attribute for each part of `kind`.

        The fields are compared once for the class, because a state can have millions of objects.
        """
        fields, constants = self._fields[kind], constant_defaults(kind)
        known = [(position, name) for position, name in enumerate(written) if name in fields]
        unknown = [(position, name) for position, name in enumerate(written) if name not in fields]
        missing = [(name, constants.get(name)) for name in fields if name not in written]
        # `setattr` is faster, but would call the method of a frozen class or of the program.
        has_own_method = any("__setattr__" in vars(base) for base in created.__mro__[:-1])
        store: Callable[[Any, str, Any], None] = object.__setattr__ if has_own_method else setattr

        def join(parts: list[Any]) -> object:
            if len(parts) != len(written):
                raise ValueError(f"a {kind.__name__} has a wrong number of values")
            value: object = object.__new__(created)
            for position, name in known:
                store(value, name, parts[position])
            for position, name in unknown:
                if self._text.of(parts[position]) != written[name]:
                    raise UnsupportedSnapshot(
                        f"it has data in {kind.__name__}.{name}, which this release would lose"
                    )
            for name, default in missing:
                if default is None:
                    raise UnsupportedSnapshot(
                        f"it lacks {kind.__name__}.{name}, which has no constant default"
                    )
                store(value, name, default())
            return value

        return join


class StateText:
    """Converts values to texts. With `keeps_order`, a dict keeps its order, and none is hashed.

    Equal states have equal texts, in each release.

    Example: `Account("ann", cents=0, tags={"b", "a"})` becomes
    `Account(owner='ann',tags=set2('a','b'))`. The text omits each field that has its default, and
    sorts the fields. So a release that adds such a field keeps the text. Members with different
    releases of raftify compare it, so it must not change.

    A *sample* is the text with only some items of each large collection, and its length. Each
    digest chooses other items. So it finds a widespread difference at once, and a single one after
    some time.

    A long text is replaced by its hash, which is computed once for each object. Otherwise the text
    would repeat a shared object for each path to it, and that number can grow exponentially.
    """

    def __init__(self, classes: StateClasses, *, keeps_order: bool = False) -> None:
        self._classes = classes
        self._unordered = _SETS if keeps_order else _UNORDERED
        #: Compares values with their defaults, whose texts are stored in snapshots. None if this
        #: object does that itself: a cycle would keep the values in `_hashes` after a restore.
        self._sorting = StateText(classes) if keeps_order else None
        self._defaults: dict[tuple[type, int], dict[str, str | None]] = {}
        #: Chooses the items of a sample.
        self._phase = 0
        #: By the id of a value and the limit: its hash, and the value, which reserves that id.
        self._hashes: dict[tuple[int, int], tuple[str, object]] = {}

    def defaults(self, kind: type, limit: int = _ALL_ITEMS) -> dict[str, str | None]:
        """Return the fields of a class of the program, each with the text of a constant default.

        A sample takes the same items from a default as from a value that equals it.
        """
        if (kind, limit) not in self._defaults:
            constants = constant_defaults(kind)
            texts: dict[str, str | None] = dict.fromkeys(self._classes.fields[kind])
            for name in texts.keys() & constants.keys():
                try:
                    texts[name] = (self._sorting or self).of(constants[name](), limit)
                except ConfigError as error:
                    place = f"{kind.__name__}.{name}"
                    raise ConfigError(f"a value in the default of {place} {error}") from None
            self._defaults[kind, limit] = texts
        return self._defaults[kind, limit]

    def sample(self, state: object, index: int) -> str:
        """Return the sample for the log index `index`. The first states are compared completely."""
        self._phase = crc32(b"%d" % index)
        return self.of(state, _SAMPLE_ITEMS if index else _ALL_ITEMS)

    def of(self, value: Any, limit: int = _ALL_ITEMS) -> str:
        """Return the text of `value`, with about `limit` items of each collection."""
        if known := self._hashes.get((id(value), limit)):
            return known[0]
        text = self._convert(value, limit)
        if len(text) > _LONG_TEXT and self._sorting is None:
            text = f"#{blake2b(text.encode(), digest_size=16).hexdigest()}"
            self._hashes[id(value), limit] = text, value
        return text

    def _convert(self, value: Any, limit: int) -> str:
        kind, classes = type(value), self._classes
        if kind in PLAIN or (kind is int and abs(value) < INT_LIMIT):
            return ascii(value)
        if kind is Unknown:
            return str(value)
        if kind in COLLECTIONS:
            return self._of_collection(value, limit)
        if kind not in classes.names and (number := plain_number(value)) is not value:
            return self._convert(number, limit)
        parts = classes.parts(value)
        if kind in classes.fields:
            return self.of_record(classes.names[kind], self.defaults(kind, limit), parts, limit)
        return f"{kind.__name__}({','.join(map(self.of, parts))})"

    def of_record(
        self,
        name: str,
        defaults: Mapping[str, str | None],
        parts: Iterable[Any],
        limit: int = _ALL_ITEMS,
    ) -> str:
        """Return the text of an object of the class `name`, whose fields have these values."""
        texts = []
        for (field, default), part in zip(defaults.items(), parts, strict=True):
            if field == FIELDS_SET:
                continue
            text = self.of(part, limit)
            if default != (text if self._sorting is None else self._sorting.of(part)):
                texts.append(f"{field}={text}")
        return f"{name}({','.join(sorted(texts))})"

    def _of_collection(self, value: Any, limit: int) -> str:
        is_unordered = type(value) in self._unordered
        items = value.items() if isinstance(value, dict) else value
        if (step := len(value) // limit + 1) > 1:
            chosen = self._phase % step
            if is_unordered:
                keyed = zip(map(self.of, value), items, strict=True)
                items = [item for key, item in keyed if crc32(key.encode()) % step == chosen]
            else:
                items = islice(items, chosen, None, step)
        if limit != _ALL_ITEMS and value:
            limit = max(limit // len(value), _MIN_SAMPLE_ITEMS)
        texts = [self.of(item, limit) for item in items]
        if is_unordered:
            texts.sort()
        return f"{type(value).__name__}{len(value)}({','.join(texts)})"
