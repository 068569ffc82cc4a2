"""A stream delivers all items in time, also if its receiver reads only a few batches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from raftify.settings.config import Config
from raftify.transport import connect
from raftify.transport.connection.pacing import Pacer, Receipts
from raftify.transport.incoming.call_streams import ProposeHandler
from raftify.transport.outgoing.call_streams import ProposalStream
from raftify.wire import raft_service_pb2 as pb
from tests.support import runs
from tests.support.simulation import virtual_time
from tests.transport.fakes import PATIENCE, Machines, Running, message

#: The number of items that a test sends through gRPC.
ITEMS = 600
#: Seconds that the slow end needs for one batch.
READ_SECONDS = 0.04


async def latencies(read_seconds: Callable[[int], float], distance: float = 0) -> list[float]:
    """Send 1,000 items per second for 20 s on a model of a stream. Return the latency of each.

    Args:
        read_seconds: returns the time for a read, from the number of delivered items.
        distance: the seconds for which a message is in transit.
    """
    loop = asyncio.get_running_loop()
    unread: asyncio.Queue[list[float]] = asyncio.Queue()
    unsent: list[float] = []

    def send() -> None:
        if unsent and not pacer.is_delayed:
            loop.call_later(distance, unread.put_nowait, unsent.copy())
            unsent.clear()
            pacer.on_batch(is_full=False)

    def add_item() -> None:
        unsent.append(loop.time())
        send()

    def send_receipt() -> None:
        loop.call_later(distance, pacer.on_receipt, receipts.take())

    pacer, receipts = Pacer(send), Receipts(send_receipt)
    for number in range(20_000):
        loop.call_later(number / 1000, add_item)
    result: list[float] = []
    while len(result) < 20_000:
        batch = await unread.get()
        await asyncio.sleep(read_seconds(len(result)))
        receipts.on_batch()
        result += [loop.time() - start for start in batch]
    return result


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.002, 0.04, 0.14])
@virtual_time
async def test_the_latency_of_a_slow_receiver_settles(seconds: float) -> None:
    result = await latencies(lambda _: seconds)
    assert max(result[-3000:]) < 0.1 + 10 * seconds


@pytest.mark.slow
@virtual_time
async def test_a_near_receiver_that_keeps_up_causes_no_delay() -> None:
    assert max(await latencies(lambda _: 0, distance=0.01)) == pytest.approx(0.01, abs=1e-4)


@pytest.mark.slow
@virtual_time
async def test_a_distant_receiver_causes_delays_of_less_than_a_fifth_of_a_round_trip() -> None:
    result = await latencies(lambda _: 0, distance=0.1)
    assert max(result[2000:]) < 0.1 + 0.2 / 5


@pytest.mark.slow
@virtual_time
async def test_the_delays_end_soon_after_a_stall_of_the_receiver() -> None:
    result = await latencies(lambda delivered: 3 if delivered == 1000 else 0)
    assert result[1000] == pytest.approx(3, abs=0.01)
    assert max(result[4100:]) < 0.001


@pytest.mark.parametrize("is_full", [False, True])
@virtual_time
async def test_no_delay_follows_a_full_batch(is_full: bool) -> None:
    pacer = Pacer(lambda: None)
    for _ in range(4):
        await asyncio.sleep(1)
        pacer.on_batch(is_full=is_full)
    assert pacer.is_delayed is not is_full


@virtual_time
async def test_a_delay_ends_at_its_limit_without_a_receipt() -> None:
    pacer = Pacer(lambda: None, max_delay=0.5)
    delays = 0
    for _ in range(20):
        pacer.on_batch(is_full=False)
        delays += pacer.is_delayed
        await asyncio.sleep(0.501)
        assert not pacer.is_delayed
    assert delays


@virtual_time
async def test_the_counts_begin_again_with_a_new_stream() -> None:
    pacer, receipts = Pacer(lambda: None), Receipts(lambda: None)
    for length in (10, 4):
        for number in range(1, length + 1):
            await asyncio.sleep(1)
            pacer.on_batch(is_full=False)
            receipts.on_read(number)
        assert (pacer.is_delayed, receipts.is_due) == (True, True)
        pacer.on_receipt(receipts.take())
        assert not pacer.is_delayed
        pacer.reset()


async def numbers() -> AsyncIterator[int]:
    """Yield `ITEMS` numbers so slowly that a sender without delays writes each one alone."""
    for number in range(ITEMS):
        await asyncio.sleep(0.002)
        yield number


@pytest.mark.slow
@pytest.mark.real
async def test_a_slow_peer_gets_large_batches(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await machines.start(1), await machines.start(2)
    receive = two.node.receive

    async def receive_slowly(messages: Any) -> None:
        await asyncio.sleep(READ_SECONDS)
        await receive(messages)

    monkeypatch.setattr(two.node, "receive", receive_slowly)
    one.knows(two)
    two.knows(one)
    async for number in numbers():
        one.transport.send([message(2, 1, number)])
    await two.node.until(lambda: len(two.node.received) == ITEMS)
    assert [each.index for each in two.node.received] == [*range(ITEMS)]
    assert two.node.batches < ITEMS / 2


@pytest.mark.slow
@pytest.mark.real
async def test_a_slow_node_gets_large_batches_of_proposals(
    one: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = 0

    start = ProposeHandler._start

    async def slow_start(session: ProposeHandler, *batch: object) -> None:
        await start(session, *batch)
        nonlocal reads
        reads += 1
        await asyncio.sleep(READ_SECONDS)

    monkeypatch.setattr(ProposeHandler, "_start", slow_start)
    remote = connect(one.address, Config())
    try:
        results = [runs.propose(remote, b"a", timeout=PATIENCE) async for _ in numbers()]
        assert await asyncio.gather(*results) == [b"re:a"] * ITEMS
    finally:
        await remote.close()
    assert reads < ITEMS / 2


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.usefixtures("grown_window")
async def test_a_slow_caller_gets_large_batches_of_results(
    one: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, reads = ProposalStream._read, 0

    async def slowly(call: Any) -> AsyncIterator[pb.ProposeResults]:
        nonlocal reads
        async for results in call:
            reads += 1
            await asyncio.sleep(READ_SECONDS)
            yield results

    async def read_slowly(stream: ProposalStream, call: Any, *others: Any) -> None:
        call = slowly(call)
        await read(stream, call, *others)

    monkeypatch.setattr(ProposalStream, "_read", read_slowly)
    pending: asyncio.Queue[asyncio.Future[bytes]] = asyncio.Queue()
    one.node.on_propose = lambda _, future: pending.put_nowait(future)
    remote = connect(one.address, Config())
    try:
        results = [runs.propose(remote, b"a", timeout=PATIENCE) for _ in range(ITEMS)]
        async for _ in numbers():
            (await pending.get()).set_result(b"done")
        assert await asyncio.gather(*results) == [b"done"] * ITEMS
    finally:
        await remote.close()
    assert reads < ITEMS / 2
