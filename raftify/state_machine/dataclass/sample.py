"""StateSampler: the sample of a large state of dataclasses, which the leader chooses.

The members cannot choose the items of a dict by their position, because its order can differ
without any harm. To choose by a hash, each member would have to read all keys. So the leader names
the parts, and the members look them up. `StateParts` defines parts, steps and outlines.

Example: `[0, "accounts", 1, "ann", 1, "bob"]` names three parts, each by its parent and a step.
Part 0 is always the state itself, part 1 is its field `accounts`, and the parts 2 and 3 are items
of part 1. The digest is the hash of the four outlines.

A sample has two halves. The first has the items in which a wrong `apply` shows first: those whose
keys recent entries have named, and the newest ones. The second continues a *round* through all
parts. In a small state, each sample has a whole round.

A round visits each collection from its end to its beginning. So new items do not prolong it, and a
deleted item moves no other one out of its reach. A set can change its order when it grows, so some
items of a very large set may have to wait for a later round.

Invariants:

- The digest depends only on the state and on the sample.
- A sample also says where the round continues, so the next leader does not begin it again.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from hashlib import blake2b
from itertools import islice
from typing import Any, Final, NamedTuple

from raftify.errors.arguments import plain_number
from raftify.state_machine.dataclass.classes import StateClasses, constant_defaults
from raftify.state_machine.dataclass.snapshot import StateText
from raftify.state_machine.values import (
    COLLECTIONS,
    CONVERSIONS,
    FIELDS_SET,
    INT_LIMIT,
    PLAIN,
    create_model,
    is_model,
)

#: The limits for `StateParts.work` in the two halves of a sample.
_RECENT_WORK: Final = 2_000
_ROUND_WORK: Final = 8_000
#: The work for a step, and the bytes of a sample that count as one unit of work.
_STEP_WORK: Final = 2
_BYTES_PER_WORK: Final = 5
#: A longer key does not fit into a sample, so its item is not compared.
_MAX_STEP_BYTES: Final = 4_096
_NAMED_KEYS: Final = 256
_NEWEST_ITEMS: Final = 32
#: The leader copies this many keys of a collection at once, for many samples.
_COPIED_KEYS: Final = 50_000

#: The result of a step that leads to no item.
MISSING: Final = object()
#: A value with more items, or with a longer text, is large.
_MAX_ITEMS: Final = 100
_MAX_TEXT: Final = 1_000
#: The text of a longer string is its hash.
_SHORT_STRING: Final = 200
_PIECE: Final = 16_384
#: These take about as long as the text of one number, which is the unit of `StateParts.work`.
_HASHED_CHARACTERS: Final = 200
_SKIPPED_KEYS: Final = 100
_SKIPPED_IN_DEQUE: Final = 2_000
_UNORDERED: Final = frozenset({set, frozenset, dict, Counter})
_CONVERSIONS_BY_NAME: Final = {kind.__name__: each for kind, each in CONVERSIONS.items()}


class StateSampler:
    """Chooses and reads the samples of one state. A restore replaces this object."""

    def __init__(self) -> None:
        self._named: deque[object] = deque(maxlen=_NAMED_KEYS)
        #: The path from the state to the value that the round is visiting. Empty between rounds.
        self._places: list[_Place] = []
        self._last_choice = b""

    def remember(self, keys: Iterable[object]) -> None:
        """Record the values that an entry has named. They must be hashable."""
        self._named.extend(
            key for key in keys if not isinstance(key, str | bytes) or len(key) < _MAX_STEP_BYTES
        )

    def choose(self, classes: StateClasses, state: object) -> bytes:
        """See `AbstractStateMachine.choose_sample`."""
        choice = _Choice(StateParts(classes), state)
        self._add_recent(choice)
        self._continue_round(choice)
        places = [(choice.parts.encode_step(each.step), each.position) for each in self._places]
        text = f'{{"parts":[{",".join(choice.texts)}],"places":{json.dumps(places)}}}'
        self._last_choice = text.encode()
        return self._last_choice

    def _add_recent(self, choice: _Choice) -> None:
        """Add the named and the newest items. The large values share the work equally."""
        parts = choice.parts
        named = dict.fromkeys(reversed(self._named))
        self._named.clear()
        waiting = deque([choice.root])
        while waiting and parts.work < _RECENT_WORK:
            limit = parts.work + (_RECENT_WORK - parts.work) // len(waiting)
            parent = waiting.popleft()
            for step in _recent_steps(parts, parent.value, named):
                if (part := choice.add(parent, step)).is_large:
                    waiting.append(part)
                if parts.work > limit:
                    break

    def _continue_round(self, choice: _Choice) -> None:
        """Add the next items of the round, at least one, and end with the round at the latest."""
        parts, places = choice.parts, self._places
        path = [choice.root]
        if not places:
            places.append(_Place(None, parts.count(choice.root.value), []))
        for place in places[1:]:
            path.append(choice.add(path[-1], place.step))
        limit = parts.work + _ROUND_WORK
        while places and parts.work < limit:
            place, parent = places[-1], path[-1]
            if not place.steps:
                place.position = min(place.position, parts.count(parent.value))
                place.steps = [*parts.last_steps(parent.value, place.position, _COPIED_KEYS)]
            if not place.steps:
                del places[-1], path[-1]
                continue
            step = place.steps.pop()
            place.position -= 1
            if (part := choice.add(parent, step)).is_large:
                places.append(_Place(step, parts.count(part.value), []))
                path.append(part)

    def digest(self, classes: StateClasses, state: object, sample: bytes) -> bytes:
        """See `AbstractStateMachine.digest_of_sample`."""
        parts = StateParts(classes)
        # By default, each NaN of JSON is one object, which a lookup finds only in a restored state.
        content = json.loads(sample, parse_constant=float)
        values = [state]
        # A list for each pair would start the garbage collector more often.
        for parent, step in zip(content["parts"][::2], content["parts"][1::2], strict=True):
            values.append(parts.item(values[parent], parts.decode_step(step)))
        if sample != self._last_choice:
            self._places = [
                _Place(parts.decode_step(step), position, [])
                for step, position in content["places"]
            ]
        return blake2b("\n".join(parts.outline(value)[0] for value in values).encode()).digest()


def _recent_steps(parts: StateParts, value: Any, named: Iterable[object]) -> Sequence[Any]:
    """Return the steps to the named items of a large value, and then to its newest items."""
    count = parts.count(value)
    is_set = isinstance(value, set | frozenset)  # it has no newest items
    newest = () if is_set else parts.last_steps(value, count, _NEWEST_ITEMS)
    if not (is_set or isinstance(value, dict | list)):
        return newest[::-1]
    found = [key for key in named if parts.item(value, key) is not MISSING]
    parts.work += _NAMED_KEYS // 4
    return [*dict.fromkeys([*found, *newest[::-1]])]


@dataclass(slots=True)
class _Place:
    """A large value that the round is visiting."""

    #: It leads to the value from that of the previous place. None for the state itself.
    step: Any
    #: The items before this position are not visited yet.
    position: int
    #: The steps to the last of these items, as a stack.
    steps: list[Any]


class _Part(NamedTuple):
    number: int
    value: Any
    is_large: bool


class _Choice:
    """The parts of a sample that the leader is choosing."""

    def __init__(self, parts: StateParts, state: object) -> None:
        self.parts = parts
        self.root = _Part(0, state, is_large=True)
        self.texts: list[str] = []

    def add(self, parent: _Part, step: Any) -> _Part:
        """Add the item to which `step` leads from `parent`, and count the work of a member."""
        parts = self.parts
        text = f"{parent.number},{json.dumps(parts.encode_step(step))}"
        parts.work += _STEP_WORK + len(text) // _BYTES_PER_WORK
        if len(text) > _MAX_STEP_BYTES:
            return _Part(parent.number, MISSING, is_large=False)
        self.texts.append(text)
        value = parts.item(parent.value, step)
        return _Part(len(self.texts), value, parts.outline(value)[1])


class StateParts:
    """Divides a state into parts, each of which is quick to read.

    A value is *small* if its text is short. Otherwise it is *large*, and each of its items is
    reached by a *step*: the name of a field, a key of a dict or a set, or a position in a sequence.
    The items of a long string are its pieces.

    The *outline* of a small value is its text. A large collection has only its type and its length,
    and a large dataclass has that for each large field. Example: with 5,000 accounts, the outline
    of a bank is `(accounts=dict5000,fee=2)`. The steps "accounts" and "ann" lead to
    `Account(cents=5)`. The outlines of all parts together contain the whole state, except the order
    of a large `OrderedDict`.

    Invariants:

    - The cost of an outline does not depend on the size of the value.
    - An outline does not depend on the order of a dict or a set, or on the sharing of objects. It
      omits each field that has its default, so a release that adds such a field keeps all outlines.
    - Members with different releases of raftify compare outlines, so they must not change.

    Attributes:
        work: an estimate of the time of all calls so far. Only the leader's choice depends on it.
    """

    def __init__(self, classes: StateClasses) -> None:
        self._classes = classes
        self._simple = StateText(classes)
        #: For each class and field: the constant default, and its text if it is small.
        self._defaults: dict[type, dict[str, tuple[object, str | None]]] = {}
        self.work = 0

    # -- texts ------------------------------------------------------------------------------

    def outline(self, value: Any) -> tuple[str, bool]:
        """Return the outline of `value`, and whether the value is large."""
        if value is MISSING:
            return "missing", False
        if type(value) not in self._classes.fields:
            text = self._text_if_small(value)
            return text or self._summary(value), text is None
        fields = [*self._fields(value)]
        texts = [f"{name}={text or self._summary(part)}" for name, part, text in fields]
        return self._record(value, texts), any(text is None for _, _, text in fields)

    def _summary(self, large: Any) -> str:
        name = self._classes.names[type(large)]
        return name if type(large) in self._classes.fields else f"{name}{len(large)}"

    def _record(self, value: object, texts: list[str]) -> str:
        return f"{self._classes.names[type(value)]}({','.join(sorted(texts))})"

    def _text_if_small(self, value: object) -> str | None:
        try:
            return self._text(value)
        except _Large:
            return None

    def _text(self, value: Any) -> str:
        """Return the complete text of `value`, or raise _Large."""
        self.work += 1
        kind = type(value)
        if (kind is str or kind is bytes) and len(value) > _SHORT_STRING:
            if len(value) > _PIECE:
                raise _Large
            self.work += len(value) // _HASHED_CHARACTERS
            data = value.encode(errors="surrogatepass") if kind is str else value
            return f"{kind.__name__}#{blake2b(data, digest_size=16).hexdigest()}"
        if kind in PLAIN or (kind is int and abs(value) < INT_LIMIT):
            return ascii(value)
        if kind in self._classes.fields:
            return self._record(value, _limited(self._texts_of_fields(value)))
        if kind not in COLLECTIONS:
            self.work += 4  # such as a time, whose conversion takes longer
            return self._simple.of(value)
        if len(value) > _MAX_ITEMS:
            raise _Large
        texts = _limited(map(self._text, value.items() if isinstance(value, dict) else value))
        return f"{kind.__name__}({','.join(sorted(texts) if kind in _UNORDERED else texts)})"

    def _texts_of_fields(self, record: object) -> Iterator[str]:
        for name, _, text in self._fields(record):
            if text is None:
                raise _Large
            yield f"{name}={text}"

    def _fields(self, record: object) -> Iterator[tuple[str, Any, str | None]]:
        """Yield the fields that do not have their defaults: name, value, and text if small."""
        kind = type(record)
        if kind not in self._defaults:
            values = {name: create() for name, create in constant_defaults(kind).items()}
            self._defaults[kind] = {n: (v, self._text_if_small(v)) for n, v in values.items()}
        defaults = self._defaults[kind]
        self.work += 3
        for name, part in zip(self._classes.fields[kind], self._classes.parts(record), strict=True):
            if name == FIELDS_SET:
                continue
            text = self._text_if_small(part)
            default, default_text = defaults.get(name, (MISSING, ""))
            if text != default_text or (text is None and part != default):
                yield name, part, text

    # -- steps ------------------------------------------------------------------------------

    def count(self, value: Any) -> int:
        """Return the number of steps from `value`. Only the large fields of a dataclass count."""
        if type(value) in self._classes.fields:
            return len(self._large_fields(value))
        if type(value) in (str, bytes):
            return -(-len(value) // _PIECE)
        return len(value) if type(value) in COLLECTIONS else 0

    def _large_fields(self, record: object) -> list[str]:
        return [name for name, _, text in self._fields(record) if text is None]

    def last_steps(self, value: Any, stop: int, limit: int) -> Sequence[Any]:
        """Return up to `limit` steps from `value`, which are the last ones before position `stop`.

        Python can reach a position in a dict or a set only by skipping keys. That is the only cost
        that grows with the state, so a caller should ask for many steps at once.
        """
        count = self.count(value)
        stop = min(stop, count)
        start = max(stop - limit, 0)
        if type(value) in self._classes.fields:
            return self._large_fields(value)[start:stop]
        if not isinstance(value, dict | set | frozenset):
            return range(start, stop)
        # The own iterator of an OrderedDict looks up each key.
        keys: Any = dict.keys(value) if isinstance(value, dict) else value
        if isinstance(value, dict) and count - start < stop:
            self.work += (count - start) // _SKIPPED_KEYS
            return [*islice(reversed(keys), count - stop, count - start)][::-1]
        self.work += stop // _SKIPPED_KEYS
        return [*islice(keys, start, stop)]

    def item(self, value: Any, step: Any) -> Any:
        """Return the item of `value` to which `step` leads, or MISSING."""
        kind = type(value)
        if kind in self._classes.fields:
            return getattr(value, step) if step in self._classes.fields[kind] else MISSING
        if kind in COLLECTIONS and isinstance(value, dict):
            return value.get(step, MISSING)
        if kind is set or kind is frozenset:
            return True if step in value else MISSING
        if type(step) is not int or not 0 <= step < self.count(value):
            return MISSING
        if kind is str or kind is bytes:
            return value[step * _PIECE : (step + 1) * _PIECE]
        if kind is deque:
            self.work += min(step, len(value) - step) // _SKIPPED_IN_DEQUE
        return value[step]

    def encode_step(self, step: Any) -> Any:
        """Return `step` as a value for JSON, for example `["tuple", "ann", 7]`."""
        step = plain_number(step)
        kind = type(step)
        if kind in PLAIN or (kind is int and abs(step) < INT_LIMIT):
            return step
        self.work += 4
        parts = [*map(self.encode_step, self._classes.parts(step))]
        if kind in self._classes.fields:
            parts = [dict(zip(self._classes.fields[kind], parts, strict=True))]
        return [self._classes.names[kind], *parts]

    def decode_step(self, encoded: Any) -> Any:
        """Reverse `encode_step` of any release. Raise an exception if a class or a field lacks."""
        if type(encoded) is not list:
            return encoded
        name, *parts = encoded
        if name in _CONVERSIONS_BY_NAME:
            return _CONVERSIONS_BY_NAME[name].join([*map(self.decode_step, parts)])
        kinds = [kind for kind in self._classes.fields if self._classes.names[kind] == name]
        if not kinds:
            raise ValueError(f"the sample has a key of the class {name}, which this release lacks")
        kind, written = kinds[0], parts[0]
        if issubclass(kind, Enum):
            return kind[written["name"]]
        values = {
            field: self.decode_step(written[field])
            if field in written
            else constant_defaults(kind)[field]()
            for field in self._classes.fields[kind]
        }
        if is_model(kind):
            return create_model(kind, values)
        key: object = object.__new__(kind)
        for field, value in values.items():
            object.__setattr__(key, field, value)
        return key


def _limited(texts: Iterator[str]) -> list[str]:
    """Return all texts, or raise _Large as soon as they are too long together."""
    found = []
    length = 0
    for text in texts:
        found.append(text)
        length += len(text)
        if length > _MAX_TEXT:
            raise _Large
    return found


class _Large(Exception):
    """The value, or a value in it, is large."""
