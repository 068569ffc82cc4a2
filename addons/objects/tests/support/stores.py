"""A store in a dict, on which the tests run any function as a command."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from copy import copy
from typing import Any

from raftify_objects.state.context import Context
from raftify_objects.state.definition import definition_of
from raftify_objects.state.state import State, command, query
from raftify_objects.state.transaction import CommandOutcome, run_command, run_function, run_query
from raftify_objects.store.records import Changes, Reader

CONTEXT = Context(7, 1000.0, 5.0)
#: The function that `Scripted.run` and `Scripted.look` run.
_SCRIPT: list[Callable[[Any], object]] = []


class Records:
    """The model of a store. `steps` counts the lookups, the scans and the yielded records."""

    def __init__(self, data: dict[bytes, bytes] | None = None) -> None:
        self.data = dict(data or {})
        self._keys = sorted(self.data)
        self.steps = 0

    def update(self, changes: Changes) -> None:
        for low, high in changes.ranges:
            self.data = {key: v for key, v in self.data.items() if not low <= key < high}
        merged = self.data | changes.records
        self.data = {key: value for key, value in merged.items() if value is not None}
        self._keys = sorted(self.data)

    def get(self, key: bytes, /) -> bytes | None:
        self.steps += 1
        return self.data.get(key)

    def scan(
        self, low: bytes, high: bytes, /, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        self.steps += 1
        places = range(bisect_left(self._keys, low), bisect_left(self._keys, high))
        for place in reversed(places) if reverse else places:
            self.steps += 1
            yield self._keys[place], self.data[self._keys[place]]


class Scripted(State):
    @command(raises=(LookupError,))
    def run(self) -> Any:
        return _SCRIPT[0](self)

    @query
    def look(self) -> Any:
        return _SCRIPT[0](self)


class Store:
    """Runs the commands and reads of `kind` on `view`."""

    def __init__(self, kind: type[Scripted]) -> None:
        self.definition = definition_of(kind)
        self.records = Records()
        self.view: Any = self.records
        self.outcome = CommandOutcome(b"", "")
        self.context = copy(CONTEXT)
        # As in a member, the transactions get the stored shape, and do not read it.
        self.context._shape = b""

    def call(self, function: Callable[[Any], object]) -> Any:
        _SCRIPT[:] = [function]
        method = self.definition.commands["run"]
        self.outcome = run_command(
            self.definition, self.view, method.encode_call((), {}), self.context
        )
        if self.outcome.changes is not None:
            self.view.update(self.outcome.changes)
        return method.decode_result(self.outcome.result)

    def query(self, function: Callable[[Any], object]) -> Any:
        _SCRIPT[:] = [function]
        method = self.definition.queries["look"]
        call = method.encode_call((), {})
        return method.decode_result(run_query(self.definition, self.view, call, self.context))

    def read(self, function: Callable[[Any], Any], reader: Reader | None = None) -> Any:
        return run_function(self.definition, reader or self.view, function, self.context)

    def execute(self, code: str, **names: object) -> None:
        """Run `code` as a command, in which `s` is the state."""
        self.call(lambda state: exec(code, {"s": state, **names}))
