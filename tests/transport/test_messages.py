"""Messages between nodes: order, loss, reconnects and rejections."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from raftify.concurrency.tasks import Pump
from raftify.core.config import RaftConfig
from raftify.core.types import Entry, Message, MessageType, limit_size
from raftify.errors import (
    ConfigError,
    NodeRemoved,
    PeerRejected,
    StoreIdMismatch,
)
from raftify.settings.config import Config
from raftify.settings.peers import Peer
from raftify.transport.connection import rpc_errors
from raftify.transport.grpc_transport import GrpcTransport
from raftify.transport.interface import Handshake
from raftify.transport.outgoing import peer_stream
from raftify.transport.outgoing import peer_stream as reconnect_policy
from raftify.wire.framing import pack_batch
from tests.support.ports import free_port
from tests.transport.fakes import (
    CLUSTER,
    LOGGER,
    PATIENCE,
    FakeNode,
    Machines,
    message,
)

pytestmark = pytest.mark.real


@pytest.mark.slow
async def test_messages_arrive_complete_and_in_order(machines: Machines) -> None:
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    sent = []
    for index in range(2_000):
        m = message(2, 1, index)
        m.entries = [Entry(term=3, index=index + 1, data=b"%d" % index, context=b"c")]
        sent.append(m)
        one.transport.send([m])
    await two.node.until(lambda: len(two.node.received) == len(sent))
    assert two.node.received == sent
    assert two.node.batches < len(sent), "what waits is to travel together"
    assert one.node.unreachable == []


@pytest.mark.slow
async def test_a_batch_has_up_to_two_mebibytes(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large batch takes a round trip, so its size limits the rate to a distant member."""
    counts = list[int]()

    def pack(batch: Sequence[Message], receipt: int) -> bytes:
        counts.append(len(batch))
        return pack_batch(batch, receipt)

    monkeypatch.setattr(peer_stream, "pack_batch", pack)
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    append = message(2, 1)
    append.entries = [Entry(term=3, index=1, data=bytes(200_000))]
    one.transport.send([append] * 25)
    await two.node.until(lambda: len(two.node.received) == 25)
    assert counts == [10, 10, 5]


async def test_a_message_to_an_unknown_peer_is_dropped(machines: Machines) -> None:
    """This must not raise a KeyError (etcd#2746, PySyncObj#121)."""
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    one.transport.send([message(7, 1), message(2, 1, 5)])
    await two.node.until(lambda: two.node.received)
    assert [m.index for m in two.node.received] == [5]


async def test_a_restarted_peer_is_reached_again(machines: Machines) -> None:
    """A stale connection after a restart must be replaced (openraft#1770)."""
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    one.transport.send([message(2, 1, 1)])
    await two.node.until(lambda: two.node.received)
    await two.transport.stop(grace=0)
    await one.node.until(lambda: one.node.unreachable)
    again = await machines.start(2, port=two.port)
    # Raft repeats messages without a response. This test does the same.
    async with asyncio.timeout(PATIENCE):
        while not again.node.received:
            one.transport.send([message(2, 1, 2)])
            await asyncio.sleep(0.01)
    assert {m.index for m in again.node.received} == {2}


async def test_queued_messages_are_sent_when_the_peer_starts(machines: Machines) -> None:
    one = await machines.start(1)
    port = free_port()
    one.transport.update_peers({2: Peer(2, f"127.0.0.1:{port}")})
    one.transport.send([message(2, 1, 1)])
    two = await machines.start(2, port=port)
    await two.node.until(lambda: two.node.received)
    assert [m.index for m in two.node.received] == [1]


@pytest.mark.slow
async def test_a_peer_that_does_not_respond_is_reported(
    machines: Machines, silent_address: str
) -> None:
    one = await machines.start(1, config=Config(request_timeout=0.3))
    one.transport.update_peers({2: Peer(2, silent_address)})
    one.transport.send([message(2, 1)])
    await one.node.until(lambda: one.node.unreachable)


@pytest.mark.slow
async def test_a_full_send_queue_drops_messages_and_reports_it(
    machines: Machines,
) -> None:
    config = Config(max_send_queue_bytes=10 * (16 << 10))  # ten messages
    one, two = await machines.start(1, config=config), await machines.start(2)
    two.node.may_receive.clear()
    one.knows(two)
    one.transport.send([message(2, 1, 1)])
    for index in range(5_000):
        one.transport.send([message(2, 1, index)])
    await one.node.until(lambda: one.node.unreachable)
    assert len(one.node.unreachable) <= 3
    two.node.may_receive.set()
    one.transport.send([])
    await two.node.until(lambda: len(two.node.received) >= 10)
    assert len(two.node.received) <= 12
    assert one.node.down == []


@pytest.mark.slow
async def test_a_slow_peer_fills_the_send_queue(machines: Machines) -> None:
    """The size of the queue is limited, so a slow peer does not fill the memory."""
    config = Config(max_send_queue_bytes=4 << 20)
    one, two = await machines.start(1, config=config), await machines.start(2)
    two.node.may_receive.clear()
    one.knows(two)
    for index in range(200):
        m = message(2, 1, index)
        m.entries = [Entry(term=1, index=index + 1, data=bytes(100_000))]
        one.transport.send([m])
    await one.node.until(lambda: one.node.unreachable)
    assert not one.node.disconnected  # its version still counts for `Leadership.versions`
    two.node.may_receive.set()
    await two.node.until(lambda: two.node.received)
    indexes = [m.index for m in two.node.received]
    assert indexes == sorted(indexes)


@pytest.mark.slow
async def test_an_append_of_20_megabytes(machines: Machines) -> None:
    """The default limit of gRPC, 4 MB, would stop a cluster (swarmkit#2374, dgraph#396)."""
    config = Config(max_message_bytes=32 << 20)
    one, two = await machines.start(1, config=config), await machines.start(2, config=config)
    one.knows(two)
    big = message(2, 1, 1)
    big.entries = [Entry(term=1, index=i + 1, data=bytes([i]) * (1 << 20)) for i in range(20)]
    one.transport.send([big])
    await two.node.until(lambda: two.node.received)
    assert two.node.received == [big]


@pytest.mark.slow
async def test_a_small_max_size_per_msg_gives_small_batches(machines: Machines) -> None:
    """On a slow link, the peer hears nothing of its leader until a batch is complete."""
    config = Config(raft_config=RaftConfig(max_size_per_msg=32 << 10))
    one, two = await machines.start(1, config=config), await machines.start(2)
    one.knows(two)
    appends = [message(2, 1, index) for index in range(20)]
    for append in appends:
        append.entries = [Entry(term=1, index=append.index + 1, data=bytes(30 << 10))]
    one.transport.send(appends)
    await two.node.until(lambda: len(two.node.received) == 20)
    assert two.node.batches >= 7


@pytest.mark.slow
async def test_a_message_beyond_the_limit_is_dropped_and_reported(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    mib = 1 << 20
    config = Config(max_proposal_bytes=mib, max_message_bytes=2 * mib, max_send_queue_bytes=2 * mib)
    one, two = await machines.start(1, config=config), await machines.start(2)
    one.knows(two)
    big = message(2, 1, 1)
    big.entries = [Entry(term=1, index=1, data=bytes(3 << 20))]
    with caplog.at_level(logging.ERROR):
        one.transport.send([big, big, message(2, 1, 2)])
        await two.node.until(lambda: two.node.received)
    assert [m.index for m in two.node.received] == [2]
    assert one.node.unreachable == [2]
    # It is logged once, although Raft sends the message repeatedly.
    assert caplog.text.count("max_message_bytes") == 1


@pytest.mark.slow
async def test_the_largest_append_of_the_core(
    machines: Machines,
) -> None:
    """With the smallest limit that Config allows. Entries of one byte have the most overhead."""
    settings = RaftConfig(max_size_per_msg=4 << 20)
    with pytest.raises(ConfigError, match="max_size_per_msg"):
        Config(raft_config=settings, max_proposal_bytes=1 << 20, max_message_bytes=6 << 20)
    config = Config(
        raft_config=settings,
        max_proposal_bytes=1 << 20,
        max_message_bytes=(6 << 20) + (1 << 19),
    )
    one, two = await machines.start(1, config=config), await machines.start(2, config=config)
    one.knows(two)
    small = [Entry(term=3, index=i + 1, data=b"x") for i in range(700_000)]
    full = message(2, 1, 0)
    full.entries = limit_size(small, settings.max_size_per_msg)
    assert len(full.entries) < len(small)
    one.transport.send([full])
    await two.node.until(lambda: two.node.received or one.node.unreachable)
    assert [len(m.entries) for m in two.node.received] == [len(full.entries)]


async def test_a_changed_peer_address_is_used(machines: Machines) -> None:
    one, old = await machines.start(1), await machines.start(2)
    new = await machines.start(2)
    one.knows(old)
    one.transport.send([message(2, 1, 1)])
    await old.node.until(lambda: old.node.received)
    one.knows(new)
    one.transport.send([message(2, 1, 2)])
    await new.node.until(lambda: new.node.received)
    assert [m.index for m in old.node.received] == [1]


async def test_queued_messages_are_sent_to_a_removed_peer(machines: Machines) -> None:
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    one.transport.send([message(2, 1, index) for index in range(100)])
    one.knows()
    one.transport.send([message(2, 1, 1000)])
    await two.node.until(lambda: len(two.node.received) == 100)
    assert [m.index for m in two.node.received] == list(range(100))


async def test_a_corrupted_batch_is_dropped(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Without a checksum, one flipped bit could change index 9 to 8."""
    monkeypatch.setattr(reconnect_policy, "_LONG_DELAY", (3 * PATIENCE, 3 * PATIENCE))
    packed: list[bytes] = []

    def pack_and_damage(batch: Sequence[Message], receipt: int) -> bytes:
        data = pack_batch(batch, receipt)
        packed.append(data)
        return data if len(packed) != 2 else data.replace(b"\x30\x09", b"\x30\x08")

    monkeypatch.setattr(peer_stream, "pack_batch", pack_and_damage)
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    one.transport.send([message(2, 1, 7)])
    await two.node.until(lambda: two.node.received)
    one.transport.send([message(2, 1, 9)])
    await one.node.until(lambda: one.node.unreachable)
    assert b"\x30\x09" in packed[1]
    one.transport.send([message(2, 1, 10)])
    await two.node.until(lambda: len(two.node.received) == 2)
    assert [m.index for m in two.node.received] == [7, 10]
    assert "damaged during the transfer" in caplog.text


async def test_stop_sends_queued_messages(machines: Machines) -> None:
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    one.transport.send([message(2, 1, index) for index in range(1_000)])
    await one.transport.stop(grace=PATIENCE)
    assert len(two.node.received) == 1_000


async def test_stop_sends_a_full_queue(machines: Machines) -> None:
    config = Config(max_send_queue_bytes=10 * (16 << 10))  # ten messages
    one, two = await machines.start(1, config=config), await machines.start(2)
    one.knows(two)
    one.transport.send([message(2, 1)])
    await two.node.until(lambda: two.node.received)
    one.transport.send([message(2, 1, 1)])  # its write is running during the next calls
    one.transport.send([message(2, 1, index) for index in range(2, 100)])
    await one.transport.stop(grace=PATIENCE)
    assert one.node.unreachable
    assert [m.index for m in two.node.received][:11] == [*range(11)]


async def test_a_failed_write_ends_a_call_whose_status_does_not_arrive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rpc_errors, "_STATUS_TIMEOUT", 0)
    cancelled = asyncio.Event()
    call = Mock(spec=["done", "write", "code", "cancel"], code=cancelled.wait, cancel=cancelled.set)
    call.done.return_value = False
    call.write.side_effect = asyncio.InvalidStateError

    with pytest.raises(rpc_errors.StreamEnded):
        await Pump().run(rpc_errors.write(call, b"batch"))
    assert cancelled.is_set()


async def test_stop_does_not_wait_for_an_unreachable_peer(machines: Machines) -> None:
    one = await machines.start(1)
    one.transport.update_peers({2: Peer(2, f"127.0.0.1:{free_port()}")})
    one.transport.send([message(2, 1)])
    await one.node.until(lambda: one.node.unreachable)
    async with asyncio.timeout(5):
        await one.transport.stop(grace=60)


@pytest.mark.parametrize("port", ["70000", "65536", "-1", "", "x", "\uff11"])
async def test_an_invalid_port_is_a_config_error(port: str) -> None:
    """The kernel would use port 4464 instead of 70000."""
    transport = GrpcTransport(f"127.0.0.1:{port}", Config(), LOGGER)
    try:
        with pytest.raises(ConfigError, match="from 1 to 65535"):
            await transport.start(FakeNode(1))
    finally:
        await transport.stop(grace=0)


class TestRejections:
    async def test_another_cluster(self, machines: Machines) -> None:
        one = await machines.start(1, cluster_id="another Clüster")
        two = await machines.start(2)
        one.knows(two)
        one.transport.send([message(2, 1)])
        await one.node.until(lambda: one.node.rejections)
        node_id, error = one.node.rejections[0]
        assert node_id == 2
        assert type(error) is PeerRejected
        assert "another Clüster" in str(error)
        assert two.node.received == []

    async def test_another_node_id(self, machines: Machines) -> None:
        one, two = await machines.start(1), await machines.start(2)
        one.transport.update_peers({3: Peer(3, two.address)})
        one.transport.send([message(3, 1)])
        await one.node.until(lambda: one.node.rejections)
        assert one.node.rejections[0][0] == 3
        assert two.node.received == []

    @pytest.mark.slow
    @pytest.mark.parametrize("kind", [StoreIdMismatch, NodeRemoved])
    async def test_the_error_keeps_its_type(
        self, machines: Machines, kind: type[PeerRejected], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        one, two = await machines.start(1), await machines.start(2)

        def reject(handshake: Handshake) -> None:
            assert handshake == Handshake(CLUSTER, 1, 2, sender_proof="store-1")
            raise kind("go away")

        monkeypatch.setattr(two.node, "check_handshake", reject)
        one.knows(two)
        await one.node.until(lambda: one.node.rejections)
        assert type(one.node.rejections[0][1]) is kind

    async def test_another_store_with_a_known_id(self, machines: Machines) -> None:
        """A wiped node with its old id could vote twice (openraft#2002)."""
        two = await machines.start(2, node=FakeNode(2, known={1: "another store"}))
        one = await machines.start(1)
        one.knows(two)
        await one.node.until(lambda: one.node.rejections)
        assert "another store" in str(one.node.rejections[0][1])

    async def test_a_removed_node_is_rejected_after_an_earlier_connection(
        self, machines: Machines, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """An existing connection must not protect a removed node (hashicorp/raft#476)."""
        one, two = await machines.start(1), await machines.start(2)
        one.knows(two)
        one.transport.send([message(2, 1, 1)])
        await two.node.until(lambda: two.node.received)

        def reject(handshake: Handshake) -> None:
            raise NodeRemoved("node 1 was removed")

        monkeypatch.setattr(two.node, "check_handshake", reject)
        one.transport.send([message(2, 1, 2)])
        await one.node.until(lambda: one.node.rejections)
        assert isinstance(one.node.rejections[0][1], NodeRemoved)
        assert [m.index for m in two.node.received] == [1]

    @pytest.mark.slow
    async def test_each_rejection_is_reported_and_the_connection_is_retried(
        self, machines: Machines, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        one, two = await machines.start(1), await machines.start(2)
        handshakes: list[Handshake] = []
        real = two.node.check_handshake

        def reject_twice(handshake: Handshake) -> None:
            handshakes.append(handshake)
            if len(handshakes) <= 2:
                raise PeerRejected("not yet")
            real(handshake)

        monkeypatch.setattr(two.node, "check_handshake", reject_twice)
        one.knows(two)
        await one.node.until(lambda: one.node.rejections)
        while not two.node.received:
            one.transport.send([message(2, 1, 1)])
            async with asyncio.timeout(PATIENCE):
                await asyncio.sleep(0.01)
        assert len(one.node.rejections) == 2

    async def test_messages_with_another_sender(self, machines: Machines) -> None:
        one, two = await machines.start(1), await machines.start(2)
        one.knows(two)
        one.transport.send([message(2, 1, 1)])
        await two.node.until(lambda: two.node.received)
        one.transport.send([message(2, 5, 2)])
        await one.node.until(lambda: one.node.unreachable)
        assert [m.index for m in two.node.received] == [1]

    @pytest.mark.parametrize(
        "kind",
        [
            MessageType.HUP,
            MessageType.BEAT,
            MessageType.UNREACHABLE,
            MessageType.SNAP_STATUS,
            MessageType.CHECK_QUORUM,
        ],
    )
    async def test_local_message_types(self, machines: Machines, kind: MessageType) -> None:
        one, two = await machines.start(1), await machines.start(2)
        one.knows(two)
        one.transport.send([message(2, 1, 2, kind)])
        await one.node.until(lambda: one.node.unreachable)
        assert two.node.received == []


class TestLogging:
    @pytest.mark.slow
    async def test_connection_changes_are_logged_but_not_each_attempt(
        self, machines: Machines, caplog: pytest.LogCaptureFixture
    ) -> None:
        """hashicorp/raft#564: the log contained "failed to contact" several times per second."""
        with caplog.at_level(logging.DEBUG, logger=LOGGER.name):
            one, two = await machines.start(1), await machines.start(2)
            one.knows(two)
            one.transport.send([message(2, 1)])
            await two.node.until(lambda: two.node.received)
            await two.transport.stop(grace=0)
            await one.node.until(lambda: len(one.node.unreachable) >= 3)
            await one.transport.stop(grace=1)
        lines = [(r.levelname, r.getMessage().split(": ")[0]) for r in caplog.records]
        where = f"{two.address} (node 2)"
        assert lines == [("INFO", f"connected to {where}"), ("INFO", f"lost connection to {where}")]
