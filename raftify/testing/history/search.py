"""The search for a linearization: a valid sequential order of the operations in a history.

The algorithm is that of Wing and Gong (1993) with the cache of Lowe (2017). It repeatedly takes an
operation that no remaining operation precedes and whose output matches the model. If there is none,
it backtracks. Configurations that were visited before are skipped. A configuration consists of the
set of placed operations and the state.

Operations of unknown outcome need not be placed. The search tries them only where no other
operation can be placed. A configuration that used more of them than an earlier one, and is
otherwise equal, is skipped, too. `IndeterminateOps` selects the operations that are worth trying.
The search first considers only orders with few consecutive operations of unknown outcome, because
most correct histories have such an order.

A replicated log defines the order in which the writes took effect. If this order explains all
outputs, no search is needed. `WitnessOrder` checks that. It does not trust the order, and accepts
it only if the model confirms it.
"""

from __future__ import annotations

import heapq
import math
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from raftify.concurrency.tasks import monotonic
from raftify.testing.history.history import Operation, Outcome, check_hashable
from raftify.testing.history.models import Constraints, Effect, Model, Window

#: Number of steps between two checks of the time limit.
_STEPS_PER_CLOCK_CHECK = 1024
#: Maximum number of consecutive operations of unknown outcome in each pass of the search. The last
#: pass is exhaustive.
_MAX_CONSECUTIVE_UNKNOWN = (1, 3, sys.maxsize)
#: Maximum number of dead ends that the explanation shows.
_MAX_DEAD_ENDS = 4


class SearchLimitExceeded(Exception):
    """The search exceeded its number of steps or its time limit."""


@dataclass
class Budget:
    """The limits of a search, and the steps used so far.

    Args:
        steps: how many times the search may call `Model.apply`.
        until: deadline by `time.monotonic`; None for no deadline.
        used: the number of steps used.
    """

    steps: int
    until: float | None = None
    used: int = 0

    def spend(self) -> None:
        """Count one step.

        Raises:
            SearchLimitExceeded: no steps are left, or the deadline has passed.
        """
        if self.used >= self.steps:
            raise SearchLimitExceeded
        self.used += 1
        if (
            self.until is not None
            and self.used % _STEPS_PER_CLOCK_CHECK == 0
            and monotonic() > self.until
        ):
            raise SearchLimitExceeded


@dataclass(frozen=True)
class PartialLinearization:
    """An order that contains every operation that ended before `SearchResult.stuck` ended.

    The stuck operation itself does not fit into it.

    Args:
        order: the placed operations, each with the state after it.
        state: the final state.
    """

    order: tuple[tuple[Operation, Any], ...]
    state: Any


@dataclass(frozen=True)
class SearchResult:
    """The result of a search.

    Args:
        order: a linearization: the operations in a valid order, each with the state after it.
            Operations of unknown outcome are included only if they were needed. None if no
            linearization was found.
        stuck: the operation that could not be added to the longest partial linearization. None if
            there is a linearization.
        dead_ends: the partial linearizations that reached `stuck`, with different final states.
        decided: False if the search reached its limit before it had tried every order.
    """

    order: tuple[tuple[Operation, Any], ...] | None
    stuck: Operation | None
    dead_ends: tuple[PartialLinearization, ...]
    decided: bool


#: The placed operations as a linked list, the last one first: operation, state after it, rest.
_Placed = tuple[Operation, Any, "_Placed"] | None


@dataclass(slots=True)
class _Frame:
    """The search state before an operation was placed, for backtracking.

    Args:
        position: the event of the operation's call. If the operation has an unknown outcome: the
            return event before which it was placed.
        choices: the operations of unknown outcome that can be tried there; empty if the placed
            operation is certain.
        chosen: index in `choices` of the placed operation.
    """

    position: int
    choices: Sequence[int]
    chosen: int
    state: Any
    low: int
    mask: int
    consecutive_unknown: int
    placed: _Placed


class Search:
    """One search over the operations of one partition.

    The calls and returns of the certain operations are events, numbered by time from 1. They form a
    doubly linked list, from which placed operations are removed. Entry 0 is both its head and its
    end. At equal times calls come before returns, so that such operations count as concurrent.
    """

    def __init__(self, constraints: Constraints, model: Model[Any], budget: Budget) -> None:
        self._model = model
        self._budget = budget
        self._is_possible = constraints.is_possible
        windows = sorted(constraints.windows, key=lambda window: window.called)
        self._certain = [window for window in windows if window.is_certain]
        optional = [window.operation for window in windows if not window.is_certain]
        self._equal_before = _equal_predecessors(self._certain)
        self._unknowns = IndeterminateOps(
            [window.operation for window in self._certain], optional, model, budget
        )
        self._furthest = 0
        self._dead_ends: list[tuple[Any, _Placed]] = []
        self._reset(_MAX_CONSECUTIVE_UNKNOWN[0])

    def _reset(self, max_consecutive: int) -> None:
        """Start a new pass.

        `max_consecutive` is the maximum number of consecutive operations of unknown outcome.
        """
        self._link_events()
        #: Operations below `low` are placed, and `low + i` is placed if bit i of `mask` is set.
        self._low = 0
        self._mask = 0
        #: Bit set of the placed operations of unknown outcome, and the number of them at the end.
        self._used = 0
        self._consecutive_unknown = 0
        self._max_consecutive_unknown = max_consecutive
        self._is_pruned = False
        self._state: Any = self._model.initial()
        self._placed: _Placed = None
        self._visited: dict[Hashable, list[int]] = {}
        self._stack: list[_Frame] = []

    def _link_events(self) -> None:
        count = len(self._certain)
        events = [(window.called, 0, number) for number, window in enumerate(self._certain)]
        events += [(window.ends, 1, number) for number, window in enumerate(self._certain)]
        events.sort()
        #: For each event its operation, and, if it is a call, the event of the return, else 0.
        self._owner = [0] * (2 * count + 1)
        self._return = [0] * (2 * count + 1)
        calls = [0] * count
        for position, (_, is_return, number) in enumerate(events, 1):
            self._owner[position] = number
            if is_return:
                self._return[calls[number]] = position
            else:
                calls[number] = position
        self._next: list[int] = [*range(1, 2 * count + 1), 0]
        self._previous: list[int] = [2 * count, *range(2 * count)]

    def run(self) -> SearchResult:
        """Search until a linearization is found, all orders were tried, or a limit is reached."""
        try:
            for max_consecutive in _MAX_CONSECUTIVE_UNKNOWN:
                self._reset(max_consecutive)
                if self._explore():
                    return SearchResult(_in_order(self._placed), None, (), decided=True)
                if not self._is_pruned:
                    break
        except SearchLimitExceeded:
            return self._failure(decided=False)
        return self._failure(decided=True)

    def _explore(self) -> bool:
        """Return True if this pass finds a linearization."""
        position = self._next[0]
        while position:
            if self._return[position]:
                placed = self._place(position)
                position = self._next[0] if placed else self._next[position]
                continue
            self._record_dead_end(position)
            next_position = self._handle_dead_end(position)
            if next_position is None:
                return False
            position = next_position
        return True

    def _handle_dead_end(self, position: int) -> int | None:
        """Continue the search after no call before the return at `position` could be placed.

        Place an operation of unknown outcome there, or backtrack. Return the event at which the
        search continues, or None if all orders were tried.
        """
        choices, first = self._choices(position), 0
        while not self._place_unknown(position, choices, first):
            if not self._stack:
                return None
            frame = self._backtrack()
            if not frame.choices:
                return self._next[frame.position]
            position, choices, first = frame.position, frame.choices, frame.chosen + 1
        return self._next[0]

    def _choices(self, position: int) -> Sequence[int]:
        """Return the operations of unknown outcome to try before the return at `position`."""
        if self._consecutive_unknown >= self._max_consecutive_unknown:
            self._is_pruned = True
            return ()
        if not self._unknowns:
            return ()
        candidates = []
        event = self._next[0]
        while event != position:
            candidates.append(self._owner[event])
            event = self._next[event]
        until = self._certain[self._owner[position]].ends
        after_unknown = self._consecutive_unknown > 0
        return self._unknowns.worth_trying(
            self._state, self._used, until, candidates, after_unknown=after_unknown
        )

    def _place(self, position: int) -> bool:
        """Place the operation called at `position`, unless that is impossible or redundant.

        Return True if it was placed.
        """
        number = self._owner[position]
        equal = self._equal_before[number]
        if equal >= self._low and not self._mask >> (equal - self._low) & 1:
            return False
        self._budget.spend()
        operation = self._certain[number].operation
        state, expected = self._model.apply(self._state, operation.input)
        if operation.outcome is Outcome.OK and not self._model.agrees(expected, operation.output):
            return False
        if not self._is_possible(state):
            return False
        low, mask = self._low, self._mask | 1 << (number - self._low)
        while mask & 1:
            low, mask = low + 1, mask >> 1
        if not self._is_new(low, mask, state, self._used):
            return False
        self._push(position, (), 0)
        self._low, self._mask, self._state, self._consecutive_unknown = low, mask, state, 0
        self._placed = (operation, state, self._placed)
        for event in (position, self._return[position]):
            self._next[self._previous[event]] = self._next[event]
            self._previous[self._next[event]] = self._previous[event]
        return True

    def _place_unknown(self, position: int, choices: Sequence[int], first: int) -> bool:
        """Place the first possible operation of `choices[first:]` before the event at `position`.

        Return False if there is none.
        """
        for chosen in range(first, len(choices)):
            operation = self._unknowns.operations[choices[chosen]]
            used = self._used | 1 << choices[chosen]
            self._budget.spend()
            state, _ = self._model.apply(self._state, operation.input)
            # An operation that does not change the state cannot resolve a dead end.
            if state == self._state or not self._is_possible(state):
                continue
            if not self._is_new(self._low, self._mask, state, used):
                continue
            self._push(position, choices, chosen)
            self._used, self._state = used, state
            self._consecutive_unknown += 1
            self._placed = (operation, state, self._placed)
            return True
        return False

    def _is_new(self, low: int, mask: int, state: Any, used: int) -> bool:
        """Record a configuration. Return False if it is redundant.

        It is redundant if an equal configuration was visited that used a subset of the operations
        of unknown outcome in `used`.
        """
        try:
            visited = self._visited.setdefault((low, mask, state), [])
        except TypeError:
            check_hashable(state, self._model)
            raise
        if any(other & used == other for other in visited):
            return False
        visited[:] = [other for other in visited if other & used != used]
        visited.append(used)
        return True

    def _push(self, position: int, choices: Sequence[int], chosen: int) -> None:
        self._stack.append(
            _Frame(
                position,
                choices,
                chosen,
                self._state,
                self._low,
                self._mask,
                self._consecutive_unknown,
                self._placed,
            )
        )

    def _backtrack(self) -> _Frame:
        """Undo the last placement and return its frame."""
        frame = self._stack.pop()
        self._state, self._placed = frame.state, frame.placed
        self._low, self._mask, self._consecutive_unknown = (
            frame.low,
            frame.mask,
            frame.consecutive_unknown,
        )
        if frame.choices:
            self._used ^= 1 << frame.choices[frame.chosen]
            return frame
        for event in (self._return[frame.position], frame.position):
            self._next[self._previous[event]] = event
            self._previous[self._next[event]] = event
        return frame

    def _record_dead_end(self, position: int) -> None:
        """Store the partial linearization for the explanation, unless another one got further."""
        if position < self._furthest:
            return
        if position > self._furthest:
            self._furthest, self._dead_ends = position, []
        if len(self._dead_ends) < _MAX_DEAD_ENDS and all(
            state != self._state for state, _ in self._dead_ends
        ):
            self._dead_ends.append((self._state, self._placed))

    def _failure(self, *, decided: bool) -> SearchResult:
        if not self._furthest:
            return SearchResult(None, None, (), decided)
        ends = tuple(
            PartialLinearization(_in_order(placed), state) for state, placed in self._dead_ends
        )
        return SearchResult(
            None, self._certain[self._owner[self._furthest]].operation, ends, decided
        )


def _in_order(placed: _Placed) -> tuple[tuple[Operation, Any], ...]:
    order = []
    while placed is not None:
        operation, state, placed = placed
        order.append((operation, state))
    return tuple(reversed(order))


def _equal_predecessors(windows: Sequence[Window]) -> list[int]:
    """Return for each operation the number of an equal one that can always be placed before it.

    Two operations are equal if their requests, outputs and outcomes are. If the window of one
    neither starts nor ends later than that of the other, they can be swapped in any linearization.
    The search therefore always places it first. -1 if there is none.
    """
    by_request: dict[Any, list[int]] = {}
    predecessors = []
    for number, window in enumerate(windows):
        same = by_request.setdefault(window.operation.input, [])
        predecessors.append(
            next((i for i in reversed(same) if _can_precede(windows[i], window)), -1)
        )
        same.append(number)
    return predecessors


def _can_precede(window: Window, other: Window) -> bool:
    first, second = window.operation, other.operation
    is_equal = first.outcome is second.outcome and bool(first.output == second.output)
    return is_equal and window.called <= other.called and window.ends <= other.ends


@dataclass(frozen=True, slots=True)
class _FollowUps:
    """The blind writes that may be placed directly before a certain operation.

    Args:
        idle: the blind writes after which the operation does not change the state.
        changing: the other blind writes, by the state after both operations.
    """

    idle: list[int]
    changing: dict[Any, list[int]]


class IndeterminateOps:
    """Selects the operations of unknown outcome that the search tries at a dead end.

    Most of them are blind writes, such as puts: their effect does not depend on the state. A blind
    write of unknown outcome can take effect at any time after its call. It can therefore be omitted
    if another such write directly follows it. It also need not be placed directly before an
    operation that would return the same output without it, if

    - the operation then leads to the same state, or
    - the operation does not change the state after the write: the write can then be placed later.

    Of many lost writes, the search thus tries only those that can explain an output.

    Args:
        certain: the other operations of the partition. They are identified by their position here.
        operations: the operations of unknown outcome, sorted by call. Those that cannot change the
            state are ignored. The others are identified by their position in `self.operations`.
        model: the sequential object.
        budget: is charged for each call of the model.
    """

    def __init__(
        self,
        certain: Sequence[Operation],
        operations: Sequence[Operation],
        model: Model[Any],
        budget: Budget,
    ) -> None:
        self.operations = [
            operation
            for operation in operations
            if model.effect(operation.input) is not Effect.NONE
        ]
        self._certain = certain
        self._previous_equal = _previous_equal_requests(self.operations)
        self._model = model
        self._budget = budget
        #: The state after each blind write.
        self._state_after = {
            number: model.apply(model.initial(), operation.input)[0]
            for number, operation in enumerate(self.operations)
            if model.effect(operation.input) is Effect.BLIND
        }
        self._follow_ups: dict[int, _FollowUps] = {}

    def __len__(self) -> int:
        return len(self.operations)

    def worth_trying(
        self,
        state: Any,
        used: int,
        until: float,
        candidates: Iterable[int],
        *,
        after_unknown: bool,
    ) -> list[int]:
        """Return the operations that may resolve a dead end, by their numbers.

        Args:
            state: the state at the dead end.
            used: bit set of the operations that are already placed.
            until: the operations must have been called by this time.
            candidates: the certain operations that can come next.
            after_unknown: whether the operation that was placed last had an unknown outcome.
        """
        free = []
        for number, operation in enumerate(self.operations):
            if operation.called > until:
                break
            # Operations with equal requests are interchangeable, so try only the first free one.
            previous = self._previous_equal[number]
            if not used >> number & 1 and (previous < 0 or used >> previous & 1):
                free.append(number)
        dependent = [number for number in free if number not in self._state_after]
        if len(dependent) == len(free) or after_unknown:
            return dependent
        useful: set[int] = set()
        for candidate in candidates:
            operation = self._certain[candidate]
            useful.update(self._useful_writes(candidate, operation, state))
        for number in dependent:
            useful.update(self._useful_writes(-1 - number, self.operations[number], state))
        return [number for number in free if number not in self._state_after or number in useful]

    def _useful_writes(self, key: int, following: Operation, state: Any) -> Iterator[int]:
        """Yield the blind writes that make a difference if placed before `following`.

        `key` identifies `following` in the cache.
        """
        if key not in self._follow_ups:
            self._follow_ups[key] = self._find_follow_ups(following)
        follow_ups = self._follow_ups[key]
        self._budget.spend()
        without_write, expected = self._model.apply(state, following.input)
        if not self._agrees(following, expected):
            yield from follow_ups.idle
            for numbers in follow_ups.changing.values():
                yield from numbers
            return
        for with_write, numbers in follow_ups.changing.items():
            if with_write != without_write:
                yield from numbers

    def _find_follow_ups(self, following: Operation) -> _FollowUps:
        follow_ups = _FollowUps([], {})
        for number, state in self._state_after.items():
            self._budget.spend()
            next_state, expected = self._model.apply(state, following.input)
            if next_state == state and self._agrees(following, expected):
                follow_ups.idle.append(number)
            elif self._agrees(following, expected):
                follow_ups.changing.setdefault(next_state, []).append(number)
        return follow_ups

    def _agrees(self, operation: Operation, expected: Any) -> bool:
        if operation.outcome is Outcome.UNKNOWN:
            return True
        return self._model.agrees(expected, operation.output)


def _previous_equal_requests(operations: Sequence[Operation]) -> list[int]:
    """Return for each operation the number of the previous one with an equal request, or -1."""
    last: dict[Any, int] = {}
    previous = []
    for number, operation in enumerate(operations):
        previous.append(last.get(operation.input, -1))
        last[operation.input] = number
    return previous


# -- a known order of the writes -------------------------------------------------------------


class WitnessOrder:
    """The operations of one partition, and a proposed order of its writes.

    The other operations, which should be reads, may be placed anywhere between the writes where
    their call and return times allow it. Operations of unknown outcome that are not in the proposed
    order are treated as if they never took effect.

    Args:
        operations: all operations of the partition, without the failed ones.
        write_order: the writes in the proposed order.
        model: the sequential object.
        budget: is charged for each call of the model.
    """

    def __init__(
        self,
        operations: Sequence[Operation],
        write_order: Sequence[Operation],
        model: Model[Any],
        budget: Budget,
    ) -> None:
        self._writes = write_order
        self._model = model
        self._budget = budget
        write_ids = {_identity(operation) for operation in write_order}
        ids = {_identity(operation) for operation in operations}
        self._is_valid = (
            len(ids) == len(operations) and len(write_ids) == len(write_order) and write_ids <= ids
        )
        self._reads = sorted(
            (
                operation
                for operation in operations
                if _identity(operation) not in write_ids and operation.ends < math.inf
            ),
            key=lambda operation: operation.called,
        )

    def linearization(self) -> tuple[tuple[Operation, Any], ...] | None:
        """Return a linearization that contains the writes in the proposed order, or None.

        Each operation is returned with the state after it. Each read is placed as early as
        possible, which leaves most positions for the reads after it.

        Raises:
            SearchLimitExceeded: the budget is used up.
        """
        if not self._is_valid or not _respects_real_time(self._writes):
            return None
        states = self._states()
        if states is None:
            return None
        positions = self._read_positions(states)
        if positions is None:
            return None
        order: list[tuple[Operation, Any]] = []
        for position, state in enumerate(states):
            if position:
                order.append((self._writes[position - 1], state))
            order += [(operation, state) for operation in positions.get(position, ())]
        return tuple(order)

    def _states(self) -> list[Any] | None:
        """Return the initial state and the state after each write.

        Return None if the output of a write does not match the model.
        """
        states = [self._model.initial()]
        for operation in self._writes:
            state = self._after(states[-1], operation)
            if state is None:
                return None
            states.append(state[0])
        return states

    def _after(self, state: Any, operation: Operation) -> tuple[Any] | None:
        """Return a tuple of the next state, or None if the output of `operation` does not match."""
        self._budget.spend()
        next_state, expected = self._model.apply(state, operation.input)
        if operation.outcome is Outcome.OK and not self._model.agrees(expected, operation.output):
            return None
        return (next_state,)

    def _read_positions(self, states: Sequence[Any]) -> dict[int, list[Operation]] | None:
        """Return the reads by position, which is the number of writes before them.

        Return None if a read does not fit at any position.
        """
        numbers = range(1, len(self._writes) + 1)
        by_end = sorted(zip((operation.ends for operation in self._writes), numbers, strict=True))
        ends = [end for end, _ in by_end]
        min_position = [0, *accumulate((position for _, position in by_end), max)]
        by_call = sorted(
            zip((operation.called for operation in self._writes), numbers, strict=True)
        )
        calls = [called for called, _ in by_call]
        first_after = [*accumulate((position for _, position in reversed(by_call)), min)][::-1]
        max_position = [*(position - 1 for position in first_after), len(self._writes)]
        positions: dict[int, list[Operation]] = {}
        # End times and positions of the reads that may have ended before the next read was called.
        active: list[tuple[float, int]] = []
        floor = 0
        for operation in self._reads:
            while active and active[0][0] < operation.called:
                floor = max(floor, heapq.heappop(active)[1])
            lowest = max(floor, min_position[bisect_left(ends, operation.called)])
            highest = max_position[bisect_right(calls, operation.ends)]
            position = self._first_position(operation, states, range(lowest, highest + 1))
            if position is None:
                return None
            positions.setdefault(position, []).append(operation)
            heapq.heappush(active, (operation.ends, position))
        return positions

    def _first_position(
        self, operation: Operation, states: Sequence[Any], positions: range
    ) -> int | None:
        """Return the first of `positions` where `operation` returns its output.

        The operation must not change the state there.
        """
        for position in positions:
            state = self._after(states[position], operation)
            if state is not None and state[0] == states[position]:
                return position
        return None


def _identity(operation: Operation) -> Hashable:
    return operation.client, operation.called, operation.input


def _respects_real_time(writes: Iterable[Operation]) -> bool:
    """Return True if no operation ended before an operation earlier in `writes` was called."""
    called = -math.inf
    for operation in writes:
        if operation.ends < called:
            return False
        called = max(called, operation.called)
    return True
