"""Entries and queries are objects, and each caller gets a result of the declared type.

tests/docs/pages/typed_calls.py checks their static types.
"""

from __future__ import annotations

import pickle
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Self, TypeVar, assert_type
from zoneinfo import ZoneInfo

import pytest

from raftify import (
    AbstractLogEntry,
    AbstractStateMachine,
    ConfigError,
    LocalApplyPending,
    MemStorage,
    QueryFailed,
    Raft,
    RejectEntry,
)
from raftify.errors import ResultLost, UnsupportedCommand
from raftify.node.shared.condition import CallRecords
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.simulation import simulated

T = TypeVar("T")


@dataclass
class Set(AbstractLogEntry["Item | None"]):
    key: str
    value: str


@dataclass
class Item:
    value: str


class Listing(AbstractLogEntry[list[T]]):
    """A generic base class."""


@dataclass
class Clear(Listing[str]):
    pass


@dataclass
class Wrong(AbstractLogEntry[str]):
    result: str


@dataclass
class Undeclared(AbstractLogEntry):
    is_text: bool = False


@dataclass
class Get(AbstractLogEntry[Item | None]):
    key: str


WRONG_RESULTS = {"number": 1, "bytes": b"text", "no JSON": object()}


class Store(AbstractStateMachine):
    entry_type = Set | Clear | Wrong | Undeclared
    query_type = Get

    def __init__(self) -> None:
        self.items: dict[str, Item] = {}
        self.wrong = 0

    def apply(self, entry: Set | Clear | Wrong | Undeclared) -> object:
        match entry:
            case Set(key, value):
                if not key:
                    raise RejectEntry("the key is empty")
                old = self.items.get(key)
                self.items[key] = Item(value)
                return old
            case Clear():
                keys = list(self.items)
                self.items.clear()
                return keys
            case Wrong(result):
                self.wrong += 1
                return WRONG_RESULTS[result]
            case Undeclared(is_text):
                return "text" if is_text else b"bytes"

    def query(self, query: Get) -> Item | None:
        return self.items.get(query.key)

    def snapshot(self) -> bytes:
        return pickle.dumps((self.items, self.wrong))

    def restore(self, data: bytes) -> None:
        self.items, self.wrong = pickle.loads(data)


class AsyncStore(Store):
    async def apply(self, entry: Set | Clear | Wrong | Undeclared) -> object:
        return super().apply(entry)

    async def query(self, query: Get) -> Item | None:  # type: ignore[override]
        return super().query(query)


Cluster = SimulatedCluster[Store]


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Store, AsyncStore])
@simulated(0)
async def test_each_caller_gets_the_declared_type(cluster: Cluster, machine: type[Store]) -> None:
    cluster.make_machine = machine
    leader, follower = await cluster.start(2, first_leader=1)
    raft = follower.raft
    async with cluster.client() as client:
        results = [
            assert_type(await leader.raft.propose(Set("a", "1")), Item | None),
            assert_type(await raft.propose(Set("a", "2")), Item | None),
            assert_type(await raft.propose(Set("a", "3")), Item | None),
            *assert_type(
                await raft.propose_many([Set("a", "4"), Set("a", "5")]), list[Item | None]
            ),
            assert_type(await client.propose(Set("a", "6")), Item | None),
            assert_type(await client.propose(Set("a", "7")), Item | None),
            *assert_type(await client.propose_many([Set("a", "8")]), list[Item | None]),
            assert_type(await raft.query(Get("a")), Item | None),
        ]
        assert results == [None, *(Item(value) for value in "12345678")]
        assert assert_type(await client.query(Get("a"), stale=True), Item | None) == Item("8")
    assert assert_type(await raft.propose(Set("a", "9").encode()), bytes) == b'{"value":"8"}'
    assert assert_type(await raft.propose(Undeclared()), bytes) == b"bytes"
    assert assert_type(await raft.propose(Clear()), list[str]) == ["a"]


@simulated(1, machine=Store)
async def test_the_outcomes_of_many_entries_are_separate(cluster: Cluster) -> None:
    entries: list[Any] = [Set("", "a"), Get("a"), Wrong("number"), Set("a", "b"), Clear()]
    outcomes = await cluster.nodes[1].raft.propose_many(entries, return_exceptions=True)
    assert [*map(type, outcomes[:3])] == [RejectEntry, UnsupportedCommand, ResultLost]
    assert outcomes[3:] == [None, ["a"]]


@pytest.mark.slow
@pytest.mark.parametrize("entry", [*map(Wrong, WRONG_RESULTS), Undeclared(is_text=True)])
@simulated(machine=Store)
async def test_a_wrong_result_stops_no_node(cluster: Cluster, entry: Wrong | Undeclared) -> None:
    async with cluster.client() as client:
        for caller in (cluster.nodes[1].raft, cluster.nodes[2].raft, client):
            with pytest.raises(ResultLost):
                await caller.propose(entry)
    await cluster.converge()
    applied = 3 if isinstance(entry, Wrong) else 0
    assert [node.machine.wrong for node in cluster.running()] == [applied] * 3


@pytest.mark.slow
@simulated(machine=Store)
async def test_a_pending_apply_has_the_decoded_result(cluster: Cluster) -> None:
    await cluster.wait_applied()
    follower = cluster.nodes[2]
    await follower.raft.propose(Set("a", "1"))
    follower.stall(disk=False)
    with pytest.raises(LocalApplyPending) as raised:
        await follower.raft.propose(Set("a", "2"), timeout=1)
    assert raised.value.result == Item("1")
    with pytest.raises(LocalApplyPending) as raised:
        await follower.raft.propose_many([Set("a", "3")], timeout=1)
    assert raised.value.result == [Item("2")]
    follower.unstall()


@simulated(1, machine=Store)
async def test_an_invalid_query_is_no_fault_of_the_program(cluster: Cluster) -> None:
    node = cluster.nodes[1]
    with pytest.raises(QueryFailed):
        await node.raft.query(b"no query")
    assert not list(inside(node).part(CallRecords).take_faults())


@dataclass
class Localize(AbstractLogEntry[datetime]):
    at: datetime


class Localizer(Tally):
    entry_type = query_type = Localize

    async def apply(self, entry: Localize) -> datetime:  # type: ignore[override]
        return entry.at.astimezone(ZoneInfo("Europe/Berlin"))

    async def query(self, query: Localize) -> datetime:
        return await self.apply(query)


@pytest.mark.slow
@simulated(machine=Localizer)
async def test_a_local_time_works_in_the_repeated_hour(
    cluster: SimulatedCluster[Localizer],
) -> None:
    entry = Localize(datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))
    async with cluster.client() as client:
        results = [await client.propose(entry), await client.query(entry)]
    assert [*map(str, results)] == ["2027-10-31 02:30:00+01:00"] * 2


async def test_the_form_of_raftify_for_rust_needs_no_types() -> None:
    class LogEntry(AbstractLogEntry):
        def __init__(self, text: str) -> None:
            self.text = text

        def encode(self) -> bytes:
            return self.text.encode()

        @classmethod
        def decode(cls, data: bytes) -> Self:
            return cls(data.decode())

    class Machine(Tally):
        async def apply(self, data: bytes) -> bytes:
            return LogEntry.decode(data).text.upper().encode()

    async with Raft.bootstrap(1, free_address(), MemStorage.create(), Machine()) as raft:
        assert await raft.propose(LogEntry("a").encode()) == b"A"
        assert await raft.propose(LogEntry("b")) == b"B"


# -- mistakes that the start refuses --------------------------------------------------------


class TakesBytes(Tally):
    entry_type = Set


class QueriesBytes(Store):
    def query(self, query: bytes) -> bytes:  # type: ignore[override]
        return query


class LacksEntryType(Store):
    entry_type = None  # type: ignore[assignment]


class OwnFormat(AbstractLogEntry):
    @classmethod
    def decode(cls, data: bytes) -> Self:
        return cls()


class NoDataclass(AbstractLogEntry):
    key: str


@dataclass
class UnknownHint(AbstractLogEntry):
    key: Missing  # type: ignore[name-defined]  # noqa: F821


@dataclass
class UnknownResult(AbstractLogEntry["Missing"]):  # type: ignore[name-defined]
    pass


@dataclass
class PathResult(AbstractLogEntry[list[Path]]):
    pass


class UndecoratedBatch(Store):
    def batch(self) -> Iterator[None]:  # type: ignore[override]
        yield


class AsyncBatch(Store):
    @asynccontextmanager
    async def batch(self) -> AsyncIterator[None]:
        yield


def store_of(entry_type: Any) -> Store:
    store = Store()
    store.entry_type = entry_type
    return store


@pytest.mark.parametrize(
    ("machine", "name"),
    [
        (TakesBytes(), "TakesBytes.apply"),
        (QueriesBytes(), "QueriesBytes.query"),
        (LacksEntryType(), "entry_type = Set"),
        (store_of(Set | int), "entry_type"),
        (store_of([Set, Clear]), "entry_type"),
        (store_of(Set | OwnFormat), "OwnFormat"),
        (store_of(Set | NoDataclass), "NoDataclass"),
        (store_of(UnknownHint), "UnknownHint"),
        (store_of(UnknownResult), "UnknownResult"),
        (store_of(PathResult), "PathResult is invalid: `result` has the type Path"),
        (UndecoratedBatch(), "UndecoratedBatch.batch"),
        (AsyncBatch(), "AsyncBatch.batch"),
    ],
)
def test_the_start_names_a_mistake(machine: AbstractStateMachine, name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        Raft.open(machine, address="127.0.0.1:1", cluster="127.0.0.1:1", data_dir="unused")
