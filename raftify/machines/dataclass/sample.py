"""StateSampler: the sample of a large state of dataclasses, which the leader chooses.

The members cannot choose the items of a dict by their position, because its order can differ
without any harm. To choose by a hash, each member would have to read all keys. So the leader names
the parts, and the members look them up. `parts.py` defines parts, steps and outlines.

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
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from raftify.machines.dataclass.classes import StateClasses
from raftify.machines.dataclass.parts import MISSING, StateParts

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
