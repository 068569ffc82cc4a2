"""Correct and defective state machines with types and `batch`; see `machines.py`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

import pytest

from raftify import RejectEntry
from raftify.testing import StateMachineSuite
from tests.support.typed_counter import Add, GetTotal, Reset, Total, TypedCounter


class Batched(TypedCounter):
    """Undoes a block that ends with an exception, like a database."""

    caught_by = ""
    stored_index = 0

    @contextmanager
    def batch(self) -> Iterator[None]:
        before = self.total
        try:
            yield
        except Exception:
            self.total = before
            raise
        self.stored_index = self.entry_index

    def applied_index(self) -> int:
        return self.stored_index


class NeedsNoEventLoop(Batched):
    """Like Django's ORM, it fails on the thread of an event loop."""

    def apply(self, entry: Add | Reset) -> Total | None:
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        return super().apply(entry)


class AwaitedBatches(Batched):
    """Its block and its entries need the same event loop."""

    @asynccontextmanager
    async def batch(self) -> AsyncIterator[None]:  # type: ignore[override]
        self.loop = asyncio.get_running_loop()
        with super().batch():
            yield

    async def apply(self, entry: Add | Reset) -> Total | None:  # type: ignore[override]
        await asyncio.sleep(0)
        assert asyncio.get_running_loop() is self.loop
        return super().apply(entry)


class ReturnsANumber(Batched):
    caught_by = "test_results_have_the_declared_type"

    def apply(self, entry: Add | Reset) -> Any:
        super().apply(entry)
        return self.total


class AnswersWithANumber(Batched):
    caught_by = "test_query_does_not_change_the_state"

    def query(self, query: GetTotal) -> Any:
        return self.total


class ReadsOnlyCommittedData(Batched):
    """An entry does not see the earlier entries of its block."""

    caught_by = "test_the_blocks_of_batch_do_not_change_the_effect"

    @contextmanager
    def batch(self) -> Iterator[None]:
        self.committed = self.total
        with super().batch():
            yield

    def apply(self, entry: Add | Reset) -> Total | None:
        self.total = self.committed
        return super().apply(entry)


class NeedsAnEntryInEachBlock(Batched):
    caught_by = "test_the_blocks_of_batch_do_not_change_the_effect"

    @contextmanager
    def batch(self) -> Iterator[None]:
        first = self.entry_index + 1
        yield
        self.stored_index = max(range(first, self.entry_index + 1))


class StoresItsIndexTooEarly(Batched):
    caught_by = "test_applied_index_is_stored_with_each_block"

    @contextmanager
    def batch(self) -> Iterator[None]:
        self.stored_index = self.entry_index
        yield


class SuppressesAnError(Batched):
    caught_by = "test_apply_is_deterministic"

    @contextmanager
    def batch(self) -> Iterator[None]:
        with suppress(KeyError), super().batch():
            yield

    def apply(self, entry: Add | Reset) -> Total | None:
        if isinstance(entry, Reset):
            raise KeyError
        return super().apply(entry)


class DividesByAnAmount(Batched):
    caught_by = "test_extreme_values_raise_only_reject_entry"

    def apply(self, entry: Add | Reset) -> Total | None:
        self.share = 1 / entry.amount if isinstance(entry, Add) else 0
        return super().apply(entry)


class RejectsLargeTotalsTooLate(Batched):
    caught_by = "test_extreme_values_raise_only_reject_entry"

    def apply(self, entry: Add | Reset) -> Total | None:
        result = super().apply(entry)
        if self.total >= 2**64:
            raise RejectEntry("too large")
        return result


class CommitsEachEntry(Batched):
    """Like sqlite3 for a savepoint outside of a transaction."""

    caught_by = "test_an_interrupted_block_keeps_the_state_and_its_index_together"

    @contextmanager
    def batch(self) -> Iterator[None]:
        yield
        self.stored_index = self.entry_index


CORRECT: list[type[Batched]] = [Batched, NeedsNoEventLoop, AwaitedBatches]
BROKEN: list[type[Batched]] = [
    ReturnsANumber, AnswersWithANumber, ReadsOnlyCommittedData, NeedsAnEntryInEachBlock,
    StoresItsIndexTooEarly, SuppressesAnError, DividesByAnAmount, RejectsLargeTotalsTooLate,
    CommitsEachEntry,
]  # fmt: skip


class CounterSuite(StateMachineSuite):
    """The suite for all these state machines."""

    machine: type[Batched] = Batched

    def make(self) -> Batched:
        return self.machine()

    def entries(self) -> Sequence[Add | Reset | bytes]:
        differs_in_each_call = Add(time.monotonic_ns())
        return [Add(2), Add(-1), b"invalid", Add(3), Reset(), b'{"Add":{}}', differs_in_each_call]

    def queries(self) -> Sequence[GetTotal]:
        return [GetTotal()]


for _machine in [*CORRECT, *BROKEN]:
    _name = f"Test{_machine.__name__}"
    globals()[_name] = type(_name, (CounterSuite,), {"machine": _machine, "__module__": __name__})
