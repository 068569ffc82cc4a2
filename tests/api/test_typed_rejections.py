"""A subclass of RejectEntry arrives as itself, with its attributes."""

from __future__ import annotations

import asyncio
import errno
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from raftify import (
    AbstractLogEntry,
    DataclassStateMachine,
    OutcomeUnknown,
    RejectEntry,
    SqliteStateMachine,
    blocking,
)
from raftify.errors.effects import Rejection
from raftify.state_machine.encoding.codec import decode_details, encode_details
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.support.ports import free_port


class ShopError(RejectEntry):
    pass


@dataclass(slots=True)
class SoldOut(ShopError):
    reason: str
    price: Decimal


class Locked(ShopError):
    def __init__(self, owner: str, *, seats: tuple[int, ...]) -> None:
        super().__init__(owner, 7)
        self.seats = seats
        self.tags = ["a"]

    def __str__(self) -> str:
        return f"{self.args[0]} has {self.seats}"

    @property
    def trap(self) -> None:
        return None

    @trap.setter
    def trap(self, _value: object) -> None:
        raise AssertionError("foreign bytes have selected code")


SOLD_OUT = SoldOut("call forgotten", Decimal("1.10"))


@dataclass
class Buy(AbstractLogEntry[None]):
    item: str


@dataclass
class Price(AbstractLogEntry[int]):
    pass


@dataclass
class Shop(DataclassStateMachine):
    entry_type = Buy
    query_type = Price

    def apply(self, entry: Buy) -> None:
        if entry.item == "tea":
            raise SoldOut(SOLD_OUT.reason, SOLD_OUT.price)
        if entry.item == "seat":
            raise Locked("ann", seats=(1, 2))

    def query(self, query: Price) -> int:
        raise Locked("ann", seats=(1, 2))


def assert_locked(error: object) -> None:
    assert type(error) is Locked
    assert (str(error), error.args) == ("ann has (1, 2)", ("ann", 7))
    assert vars(error) == {"seats": (1, 2), "tags": ["a"]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["leader", "follower", "client"])
def test_each_call_raises_the_subclass(kind: str) -> None:
    async def scenario(cluster: SimulatedCluster[Shop]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        follower = next(node for node in cluster.running() if node is not leader)
        caller: Any = (leader if kind == "leader" else follower).raft
        if kind == "client":
            caller = cluster.client()
        for data in (Buy("tea"), Buy("tea").encode()):
            with pytest.raises(SoldOut) as sold_out:
                await caller.propose(data)
            assert sold_out.value == SOLD_OUT
        entries = [Buy("tea").encode(), Buy("seat"), Buy("milk")]
        first, second, third = await caller.propose_many(entries, return_exceptions=True)
        assert (first, third) == (SOLD_OUT, None)
        assert_locked(second)
        with pytest.raises(SoldOut):  # all are rejected, so the outcome is known
            await caller.propose_many(entries[:2])
        with pytest.raises(OutcomeUnknown) as mixed:
            await caller.propose_many(entries)
        assert mixed.value.__cause__ == SOLD_OUT
        for read in (caller.query, partial(caller.query, stale=True), caller.wait_for):
            for query in (Price(), Price().encode()):
                with pytest.raises(Locked) as locked:
                    await read(query)
                assert_locked(locked.value)

    simulate(scenario, machine=Shop, seed=1)


@pytest.mark.slow
def test_a_repetition_at_the_next_leader_raises_the_subclass() -> None:
    async def scenario(cluster: SimulatedCluster[Shop]) -> None:
        await cluster.start(3)
        leader, client = await cluster.leader(), cluster.client()
        await client.propose(Buy("milk"))
        apply, calls = Shop.apply, []

        def crash_before_the_response(shop: Shop, entry: Buy) -> None:
            if entry.item == "tea":
                if not calls:
                    asyncio.get_running_loop().call_soon(leader.crash)
                calls.append(shop)
            apply(shop, entry)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Shop, "apply", crash_before_the_response)
            with pytest.raises(SoldOut) as caught:
                await client.propose(Buy("tea"), timeout=30)
        assert caught.value == SOLD_OUT
        assert len({*map(id, calls)}) == len(calls) > 1  # a survivor has applied it, once

    simulate(scenario, machine=Shop, seed=1)


@pytest.mark.slow
@pytest.mark.real
def test_the_blocking_api_raises_the_subclass(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with (
        blocking.Raft.open(Shop(), address=address, cluster=address, data_dir=tmp_path) as raft,
        blocking.RaftServiceClient(address) as client,
    ):
        for caller in (raft, client):
            with pytest.raises(Locked) as caught:
                caller.propose(Buy("seat"))
            assert_locked(caught.value)
            for read in (caller.query, caller.wait_for):
                with pytest.raises(Locked) as caught:
                    read(Price())
                assert_locked(caught.value)


@dataclass(frozen=True)
class Frozen(ShopError):
    left: int


@dataclass(frozen=True, slots=True)
class FrozenWithSlots(ShopError):
    left: int


class Missing(ShopError, FileNotFoundError):
    pass


@dataclass(frozen=True)
class FrozenTimeout(ShopError, TimeoutError):
    left: int


UNUSUAL: list[Callable[[], RejectEntry]] = [
    lambda: Frozen(2),
    lambda: FrozenWithSlots(2),
    lambda: Missing(errno.ENOENT, "no such item", "tea"),
    lambda: FrozenTimeout(2),
]


def unusual(number: int) -> RejectEntry:
    return UNUSUAL[number]()


@dataclass
class Fail(AbstractLogEntry[None]):
    number: int


@dataclass
class Failing(DataclassStateMachine):
    entry_type = query_type = Fail

    def apply(self, entry: Fail) -> None:
        raise unusual(entry.number)

    query = apply


@dataclass
class AsyncFailing(DataclassStateMachine):
    entry_type = query_type = Fail

    async def apply(self, entry: Fail) -> None:
        raise unusual(entry.number)

    query = apply


class SqliteFailing(SqliteStateMachine):
    entry_type = query_type = Fail

    def migrate(self) -> None:
        self.db.execute("CREATE TABLE items (name TEXT)")

    def apply(self, entry: Fail) -> None:
        raise unusual(entry.number)

    query = apply


def fail(_machine: object) -> None:
    raise Frozen(2)


def assert_unusual(error: object, number: int) -> None:
    expected = unusual(number)
    assert type(error) is type(expected)
    assert (str(error), repr(error)) == (str(expected), repr(expected))


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Failing, AsyncFailing, SqliteFailing])
def test_a_frozen_class_and_an_os_error_arrive(machine: Any) -> None:
    async def scenario(cluster: SimulatedCluster[Any]) -> None:
        await cluster.start(3)
        callers: list[Any] = [*(node.raft for node in cluster.running()), cluster.client()]
        await cluster.leader()
        for number, caller in product(range(len(UNUSUAL)), callers):
            entry = Fail(number)
            for call, data in [
                (caller.propose, entry),
                (caller.propose_many, [entry]),
            ]:
                with pytest.raises(RejectEntry) as rejected:
                    await call(data)
                assert_unusual(rejected.value, number)
            for read in (caller.query, caller.wait_for):
                with pytest.raises(RejectEntry) as rejected:
                    await read(entry)
                assert_unusual(rejected.value, number)
        for node in cluster.running():
            for read_with in (node.raft.read, node.raft.wait_for):
                with pytest.raises(Frozen):
                    await read_with(fail)

    simulate(scenario, machine=machine, seed=1)


@pytest.mark.slow
@pytest.mark.real
def test_a_frozen_class_leaves_the_blocks_of_the_blocking_api(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    node = blocking.Raft.open(Failing(), address=address, cluster=address, data_dir=tmp_path)

    def propose_in_blocks() -> None:
        with node as raft, blocking.RaftServiceClient(address) as client:
            for number, caller in product(range(len(UNUSUAL)), (raft, client)):
                with pytest.raises(RejectEntry) as rejected:
                    caller.propose(Fail(number))
                assert_unusual(rejected.value, number)
            with pytest.raises(Frozen):
                raft.read(fail)
            client.propose(Fail(0))

    with pytest.raises(Frozen):
        propose_in_blocks()


@pytest.mark.parametrize(
    ("base", "args", "keywords"),
    [
        (OSError, ["why"], {}),
        (OSError, [errno.EEXIST, "exists", "a", None, "b"], {}),
        (ImportError, ["why"], {"name": "shop"}),
        (AttributeError, ["why"], {"name": "price"}),
        (SyntaxError, ["why", ("shop.txt", 1, 2, "text")], {}),
        (UnicodeDecodeError, ["ascii", b"\xff", 0, 1, "why"], {}),
    ],
)
@pytest.mark.parametrize("is_first", [False, True])
def test_a_class_with_a_built_in_base_arrives(
    base: type, args: list[Any], keywords: dict[str, str], is_first: bool
) -> None:
    error = type("Mixed", (base, ShopError) if is_first else (ShopError, base), {})(
        *args, **keywords
    )
    arrived = decode_details(encode_details(error), "")
    assert (type(arrived), str(arrived)) == (type(error), str(error))
    for name in ("errno", "filename", "filename2", "name", "lineno", "reason"):
        assert getattr(arrived, name, None) == getattr(error, name, None)


class NoSuchField(ShopError, AttributeError):
    pass


def test_an_attribute_error_arrives_without_its_object() -> None:
    class Item:
        def __getattr__(self, name: str) -> object:
            raise NoSuchField(f"no {name}")

    with pytest.raises(NoSuchField) as raised:
        _ = Item().price  # Python adds the object to the error
    arrived = decode_details(encode_details(raised.value), "")
    assert isinstance(arrived, NoSuchField)
    assert (str(arrived), arrived.name) == ("no price", "price")


class Taken(ShopError):
    __slots__ = ("owner", "unused")

    def __init__(self, owner: str | None) -> None:
        self.owner = owner


def test_a_slot_with_none_arrives() -> None:
    arrived = decode_details(encode_details(Taken(None)), "")
    assert isinstance(arrived, Taken)
    assert arrived.owner is None
    assert not hasattr(arrived, "unused")


def received(classes: list[str], **attributes: object) -> RejectEntry:
    details = {"classes": classes, "args": ["why"], "attributes": attributes}
    return decode_details(json.dumps(details).encode(), "why")


def test_a_caller_without_the_class_gets_its_nearest_base_and_imports_nothing() -> None:
    error = received(["this.Gone", "Gone", "KeyError", "NoLeader", "moved.ShopError", "ShopError"])
    assert (type(error), str(error)) == (ShopError, "why")
    assert "this" not in sys.modules
    assert type(received(["Gone"])) is RejectEntry


def test_two_classes_with_one_name_are_not_confused() -> None:
    first, second = (type("Twin", (ShopError,), {"__module__": name}) for name in "ab")
    assert [type(decode_details(encode_details(k()), "")) for k in (first, second)] == [
        first,
        second,
    ]
    assert "Twin" not in json.loads(encode_details(first()))["classes"]
    assert type(received(["c.Twin", "Twin", "ShopError"])) is ShopError


def test_the_names_of_attributes_select_no_code() -> None:
    error = received(["Locked"], trap=1, __class__="x", with_traceback=1, _timeout="x")
    assert (type(error), vars(error)) == (Locked, {"trap": 1})


@pytest.mark.parametrize("attributes", [{"reason": "a"}, {"reason": "a", "price": []}])
def test_attributes_of_another_release_give_a_base_with_a_note(attributes: dict[str, Any]) -> None:
    # A page of the manual can have defined another `SoldOut` in this process.
    error = received([f"{__name__}.SoldOut", "ShopError"], **attributes)
    assert type(error) is ShopError
    assert "SoldOut" in error.__notes__[0]


@pytest.mark.parametrize("value", [object(), Decimal(1), {1, 2}, float("nan"), "x" * 3000])
def test_an_attribute_that_cannot_arrive_gives_a_plain_rejection_with_a_note(value: object) -> None:
    error = ShopError("why")
    vars(error)["value"] = value
    arrived = decode_details(encode_details(error), "why")
    assert (type(arrived), str(arrived)) == (RejectEntry, "why")
    assert "ShopError" in arrived.__notes__[0]


@pytest.mark.parametrize("message", ["x" * 5000, "\N{SNOWMAN}" * 400, "a\nb", "\ud800"])
def test_each_message_keeps_the_class(message: str) -> None:
    error = ShopError(message)
    carrier = Rejection.of(error, encode_details(error)).error()
    assert type(decode_details(carrier._details, str(carrier))) is ShopError


@pytest.mark.parametrize("data", [b"{", b"[]", b'{"classes":[1]}', b"\xff", b"[" * 100_000])
def test_invalid_details_give_a_plain_rejection(data: bytes) -> None:
    error = decode_details(data, "why")
    assert (type(error), str(error)) == (RejectEntry, "why")


def test_a_rejection_of_an_earlier_release_keeps_its_bytes_and_its_meaning() -> None:
    stored = b'RejectEntry: a: {"classes":["ShopError"]}'
    error = Rejection(stored).error()
    assert (type(error), error._details) == (RejectEntry, b"")
    assert isinstance(error, RejectEntry)
    assert Rejection.of(error) == stored
