"""Proposals over a stream: concurrency, errors, lost connections and limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest

from raftify.errors import (
    CertificateRejected,
    DeadlineExceeded,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
    ProposalTooLarge,
    RaftifyError,
)
from raftify.settings.config import Config
from raftify.transport import authorization as recheck
from raftify.transport import connect
from raftify.transport.incoming import call_streams as propose_server
from raftify.transport.interface import RemoteNode
from raftify.wire import raft_service_pb2 as pb
from tests.support import runs
from tests.support.certificates import Authority
from tests.support.ports import free_port
from tests.transport.fakes import Machines, Running

pytestmark = pytest.mark.real

Pending = list[tuple[bytes, "asyncio.Future[bytes]"]]


@pytest.fixture
async def remote(one: Running) -> AsyncIterator[RemoteNode]:
    node = connect(one.address, Config())
    yield node
    await node.close()


def hold(running: Running) -> tuple[Pending, asyncio.Condition]:
    """Let the node not complete proposals. Return them, and a condition for new ones."""
    held: Pending = []
    changed = asyncio.Condition()
    tasks: set[asyncio.Task[None]] = set()

    async def tell() -> None:
        async with changed:
            changed.notify_all()

    def on_propose(data: bytes, future: asyncio.Future[bytes]) -> None:
        held.append((data, future))
        task = asyncio.get_running_loop().create_task(tell())
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    running.node.on_propose = on_propose
    return held, changed


async def wait_for_held(held: Pending, changed: asyncio.Condition, count: int) -> None:
    async with asyncio.timeout(20), changed:
        await changed.wait_for(lambda: len(held) >= count)


@pytest.mark.slow
@pytest.mark.usefixtures("grown_window")
async def test_concurrent_proposals_receive_their_own_results(
    one: Running, remote: RemoteNode
) -> None:
    held, changed = hold(one)
    futures = [runs.propose(remote, b"%d" % i, timeout=30) for i in range(1_000)]
    await wait_for_held(held, changed, 1_000)
    assert [data for data, _ in held] == [b"%d" % i for i in range(1_000)]
    for data, future in reversed(held):
        future.set_result(b"re:" + data)
    assert await asyncio.gather(*futures) == [b"re:%d" % i for i in range(1_000)]


async def test_a_result_does_not_need_the_rest_of_its_batch(
    one: Running, remote: RemoteNode
) -> None:
    held, changed = hold(one)
    futures = [runs.propose(remote, b"x", timeout=30) for _ in range(3)]
    await wait_for_held(held, changed, 3)
    for position in (1, 0, 2):
        held[position][1].set_result(b"%d" % position)
        assert await futures[position] == b"%d" % position


@pytest.mark.slow
@pytest.mark.usefixtures("grown_window")
async def test_a_proposal_needs_no_task(one: Running, remote: RemoteNode) -> None:
    held, changed = hold(one)
    await_first = runs.propose(remote, b"first", timeout=30)
    await wait_for_held(held, changed, 1)
    before = len(asyncio.all_tasks())
    futures = [runs.propose(remote, b"x", timeout=30) for _ in range(500)]
    assert len(asyncio.all_tasks()) == before
    await wait_for_held(held, changed, 501)
    for _, future in held:
        future.set_result(b"")
    await asyncio.gather(await_first, *futures)


@pytest.mark.slow
async def test_large_and_small_proposals(machines: Machines) -> None:
    config = Config(max_message_bytes=16 << 20)
    remote = connect((await machines.start(1, config=config)).address, config)
    sizes = [10, 3 << 20, 20, 15 << 20, 0, 900_000, 900_000]
    futures = [runs.propose(remote, bytes(size), timeout=30) for size in sizes]
    assert [len(r) for r in await asyncio.gather(*futures)] == [s + 3 for s in sizes]
    await remote.close()


async def test_each_proposal_has_its_own_error(one: Running, remote: RemoteNode) -> None:
    def on_propose(data: bytes, future: asyncio.Future[bytes]) -> None:
        if data == b"raise":
            raise Overloaded("not now")
        if data == b"foreign":
            future.set_exception(ValueError("swordfish"))
        elif data == b"cancel":
            future.cancel()
        else:
            future.set_exception(NotLeader(leader_id=2, leader_address="10.0.0.2:1"))

    one.node.on_propose = on_propose
    proposals = [runs.propose(remote, data, timeout=5) for data in (b"x", b"raise", b"foreign")]
    outcomes = await asyncio.gather(*proposals, return_exceptions=True)
    assert [type(o) for o in outcomes] == [NotLeader, Overloaded, RaftifyError]
    assert isinstance(outcomes[0], NotLeader)
    assert (outcomes[0].leader_id, outcomes[0].leader_address) == (2, "10.0.0.2:1")
    assert "swordfish" not in str(outcomes[2])
    with pytest.raises(RaftifyError, match="cancelled the proposal"):
        await runs.propose(remote, b"cancel", timeout=5)


async def test_the_timeout_is_sent(one: Running, remote: RemoteNode) -> None:
    await runs.propose(remote, b"x", timeout=60)
    assert 50 < one.node.timeouts[0] <= 60.01


async def test_proposals_that_a_stopping_node_has_not_read_had_no_effect(
    one: Running, remote: RemoteNode
) -> None:
    """One batch has all proposals. The node reads only those that fit into its window."""
    window = propose_server.ProposeHandler.FIRST_WINDOW
    held, changed = hold(one)
    futures = [runs.propose(remote, b"x", timeout=60) for _ in range(window + 10)]
    await wait_for_held(held, changed, window)
    held[0][1].set_result(b"done")  # this makes room, but the node is stopping
    servicer = one.transport._listeners[0].servicer
    assert servicer is not None
    await servicer.close(grace=5)
    outcomes = await asyncio.gather(*futures, return_exceptions=True)
    assert len(held) == window
    assert outcomes[0] == b"done"
    assert {type(o) for o in outcomes[1:window]} == {OutcomeUnknown}
    assert {type(o) for o in outcomes[window:]} == {PeerUnreachable}


class TestConnectionLoss:
    async def test_no_node_is_running(self) -> None:
        remote = connect(f"127.0.0.1:{free_port()}", Config())
        futures = [runs.propose(remote, b"x", timeout=60) for _ in range(10)]
        async with asyncio.timeout(5):
            outcomes = await asyncio.gather(*futures, return_exceptions=True)
        assert {type(o) for o in outcomes} == {PeerUnreachable}
        assert len(set(map(id, outcomes))) == 10, "one error shared would collect tracebacks"
        await remote.close()

    @pytest.mark.slow
    @pytest.mark.usefixtures("grown_window")
    async def test_the_node_fails_with_proposals_in_flight(
        self, one: Running, remote: RemoteNode
    ) -> None:
        held, changed = hold(one)
        futures = [runs.propose(remote, b"x", timeout=60) for _ in range(1_000)]
        await wait_for_held(held, changed, 1_000)
        await one.transport.stop(grace=0)
        async with asyncio.timeout(5):
            outcomes = await asyncio.gather(*futures, return_exceptions=True)
        assert {type(o) for o in outcomes} == {OutcomeUnknown}

    @pytest.mark.usefixtures("grown_window")
    async def test_results_before_the_shutdown_are_received(
        self, one: Running, remote: RemoteNode
    ) -> None:
        """A successful proposal must not return an error (openraft#1357)."""
        held, changed = hold(one)
        futures = [runs.propose(remote, b"x", timeout=60) for _ in range(100)]
        await wait_for_held(held, changed, 100)
        for _, future in held[:50]:
            future.set_result(b"done")
        await one.transport.stop(grace=5)
        outcomes = await asyncio.gather(*futures, return_exceptions=True)
        assert outcomes[:50] == [b"done"] * 50
        assert {type(o) for o in outcomes[50:]} == {OutcomeUnknown}

    async def test_the_node_restarts(
        self, machines: Machines, one: Running, remote: RemoteNode
    ) -> None:
        assert await runs.propose(remote, b"1", timeout=5) == b"re:1"
        await one.transport.stop(grace=0)
        # The proposal was sent or not. In both cases the error must not be NodeStopped of that
        # node.
        with pytest.raises((PeerUnreachable, OutcomeUnknown)):
            await runs.propose(remote, b"2", timeout=5)
        await machines.start(1, port=one.port)
        assert await runs.propose(remote, b"3", timeout=5) == b"re:3"

    async def test_unsent_proposals_of_a_stopping_node_had_no_effect(
        self, one: Running, remote: RemoteNode
    ) -> None:
        """NodeStopped for the whole stream was once treated as an unknown outcome."""
        servicer = one.transport._listeners[0].servicer
        assert servicer is not None
        servicer._closing = True
        with pytest.raises(PeerUnreachable, match=r"failed before this proposal .*stopping"):
            await runs.propose(remote, b"x", timeout=5)
        assert one.node.timeouts == []

    async def test_closing_fails_pending_proposals(self, one: Running) -> None:
        held, changed = hold(one)
        remote = connect(one.address, Config())
        sent = runs.propose(remote, b"x", timeout=60)
        await wait_for_held(held, changed, 1)
        unsent = runs.propose(remote, b"y", timeout=60)
        await remote.close()
        late = runs.propose(remote, b"z", timeout=60)
        outcomes = await asyncio.gather(sent, unsent, late, return_exceptions=True)
        assert [type(o) for o in outcomes] == [OutcomeUnknown, PeerUnreachable, PeerUnreachable]


class TestDeadlines:
    @pytest.mark.slow
    async def test_no_response(self, one: Running, remote: RemoteNode) -> None:
        # Connect first, so that the proposal is sent before its short deadline.
        await runs.propose(remote, b"connect", timeout=60)
        held, changed = hold(one)
        slow, quick = (
            runs.propose(remote, b"a", timeout=60),
            runs.propose(remote, b"b", timeout=0.5),
        )
        await wait_for_held(held, changed, 2)
        with pytest.raises(DeadlineExceeded):
            await quick
        for _, future in held:
            future.set_result(b"late")
        assert await slow == b"late"

    async def test_not_sent(self, silent_address: str) -> None:
        """Without a connection, the proposal had no effect and can be sent to another node."""
        remote = connect(silent_address, Config())
        with pytest.raises(PeerUnreachable):
            await runs.propose(remote, b"x", timeout=0.05)
        await remote.close()

    async def test_a_cancelled_future_is_not_sent(self, one: Running, remote: RemoteNode) -> None:
        held, changed = hold(one)
        cancelled, kept = (
            runs.propose(remote, b"no", timeout=60),
            runs.propose(remote, b"yes", timeout=60),
        )
        cancelled.cancel()
        await wait_for_held(held, changed, 1)
        held[0][1].set_result(b"done")
        assert await kept == b"done"
        assert [data for data, _ in held] == [b"yes"]

    async def test_a_future_can_be_cancelled_after_sending(
        self, one: Running, remote: RemoteNode
    ) -> None:
        held, changed = hold(one)
        futures = [runs.propose(remote, b"x", timeout=60) for _ in range(2)]
        await wait_for_held(held, changed, 2)
        futures[0].cancel()
        for _, future in held:
            future.set_result(b"done")
        assert await futures[1] == b"done"


async def _outcome(future: asyncio.Future[bytes]) -> object:
    [outcome] = await asyncio.gather(future, return_exceptions=True)
    return outcome


class TestLimits:
    async def test_a_proposal_beyond_the_limit(self, one: Running) -> None:
        config = Config(max_proposal_bytes=1 << 20, max_message_bytes=2 << 20)
        remote = connect(one.address, config)
        with pytest.raises(ProposalTooLarge):
            await runs.propose(remote, bytes(2 << 20), timeout=5)
        assert await runs.propose(remote, b"x", timeout=5) == b"re:x"
        await remote.close()

    async def test_the_send_queue_is_full(self) -> None:
        remote = connect(f"127.0.0.1:{free_port()}", Config(max_send_queue_bytes=2000))
        futures = [runs.propose(remote, bytes(600), timeout=60) for _ in range(3)]
        outcomes = await asyncio.gather(*futures, return_exceptions=True)
        assert [type(o) for o in outcomes] == [PeerUnreachable, PeerUnreachable, Overloaded]
        await remote.close()

    async def test_the_number_of_empty_proposals_is_limited(self) -> None:
        """Each proposal needs memory for an object and a future, even without data."""
        remote = connect(f"127.0.0.1:{free_port()}", Config(max_send_queue_bytes=10_000))
        futures = [runs.propose(remote, b"", timeout=60) for _ in range(1000)]
        outcomes = await asyncio.gather(*futures, return_exceptions=True)
        kinds = [type(o) for o in outcomes]
        waited = kinds.count(PeerUnreachable)
        assert 0 < waited < 50
        assert kinds == [PeerUnreachable] * waited + [Overloaded] * (1000 - waited)
        # Sent proposals release their capacity.
        assert isinstance(await _outcome(runs.propose(remote, b"", timeout=60)), PeerUnreachable)
        await remote.close()

    @pytest.mark.slow
    async def test_the_node_stops_reading_if_results_are_not_read(
        self, one: Running, remote: RemoteNode, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(propose_server.ProposeHandler, "WINDOW", 10)
        held, changed = hold(one)
        futures = []
        for index in range(30):
            futures.append(runs.propose(remote, b"x" * 1_100_000, timeout=60))
            await wait_for_held(held, changed, min(index + 1, 10))
        assert len(held) == 10
        for count in range(30):
            await wait_for_held(held, changed, count + 1)
            held[count][1].set_result(b"done")
        assert await asyncio.gather(*futures) == [b"done"] * 30

    async def test_the_error_for_a_result_above_the_limit(self, machines: Machines) -> None:
        config = Config(max_proposal_bytes=1 << 20, max_message_bytes=2 << 20)
        one = await machines.start(1, config=config)

        def on_propose(data: bytes, future: asyncio.Future[bytes]) -> None:
            future.set_result(bytes(3 << 20))

        one.node.on_propose = on_propose
        remote = connect(one.address, config)
        with pytest.raises(OutcomeUnknown, match="was applied"):
            await runs.propose(remote, b"x", timeout=5)
        await remote.close()


async def test_a_client_that_half_closes_receives_all_results(one: Running) -> None:
    held, changed = hold(one)
    batch = pb.ProposeBatch(items=[pb.ProposeItem(request_id=i, data=b"x") for i in range(3)])
    async with grpc.aio.insecure_channel(one.address) as channel:
        method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(
            "/raftify.RaftService/ProposeStream"
        )
        call = method()
        await call.write(batch.SerializeToString())
        await call.done_writing()
        await wait_for_held(held, changed, 3)
        for _, future in held:
            future.set_result(b"done")
        answered = []
        while (data := await call.read()) is not grpc.aio.EOF:
            assert isinstance(data, bytes)
            answered += [r.request_id for r in pb.ProposeResults.FromString(data).results]
        assert answered == [0, 1, 2]
        assert await call.code() is grpc.StatusCode.OK
    assert one.node.timeouts == [Config().proposal_timeout] * 3


async def test_proposals_continue_if_the_client_disconnects(one: Running) -> None:
    held, changed = hold(one)
    remote = connect(one.address, Config())
    future = runs.propose(remote, b"x", timeout=60)
    await wait_for_held(held, changed, 1)
    await remote.close()
    with pytest.raises(OutcomeUnknown):
        await future
    assert not held[0][1].done()
    # The result is not read. It must not cause the warning "exception was never retrieved".
    held[0][1].set_exception(ValueError("not read"))


@pytest.mark.slow
async def test_a_revocation_does_not_reject_a_proposal_that_has_begun(
    machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recheck, "_INTERVAL", 0.01)
    authority = Authority(tmp_path)
    one = await machines.start(1, config=Config(tls=authority.node("node")))
    remote = connect(one.address, Config(tls=authority.tls("client", "client")))
    held, changed = hold(one)
    future = runs.propose(remote, b"x", timeout=30)
    await wait_for_held(held, changed, 1)
    monkeypatch.setattr(one.node, "identify", Mock(side_effect=CertificateRejected("revoked")))
    with pytest.raises(OutcomeUnknown, match="revoked"):
        await future
    await remote.close()
