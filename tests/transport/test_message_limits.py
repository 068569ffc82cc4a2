"""Messages above a size limit cause an error with the limit, and do not affect other calls."""

from __future__ import annotations

import asyncio
import threading
from typing import cast

import pytest

from raftify.core.types import Entry, Message
from raftify.errors import OutcomeUnknown, ProposalTooLarge, TransportError
from raftify.settings.config import Config
from raftify.settings.peers import MAX_METADATA_BYTES, Membership, Peer, Peers
from raftify.transport import connect
from raftify.transport.incoming import server
from raftify.transport.interface import Handshake
from raftify.transport.outgoing.remote_node import RpcClient
from raftify.wire.framing import unpack_batch
from tests.support import runs
from tests.transport.fakes import CLUSTER, FakeNode, Machines, message

pytestmark = pytest.mark.real

MIB = 1 << 20
SMALL = Config(max_proposal_bytes=MIB, max_message_bytes=2 * MIB)


def append(to: int, from_id: int, size: int) -> Message:
    made = message(to, from_id, 1)
    made.entries = [Entry(term=1, index=1, data=bytes(size))]
    return made


class FullOfMetadata(FakeNode):
    async def leave_joint(self, *, timeout: float) -> Membership:
        peers = [
            Peer(i, f"127.0.0.1:{i}", metadata=bytes(MAX_METADATA_BYTES)) for i in range(2, 70)
        ]
        return Membership(peers=Peers(peers))


class NodeWithoutMembers(FakeNode):
    """Accepts messages of every caller, and has no members."""

    def check_handshake(self, handshake: Handshake) -> None:
        assert handshake.cluster_id == CLUSTER


class TestCalls:
    async def test_a_request_above_the_limit_of_the_node(self, machines: Machines) -> None:
        one = await machines.start(1, config=SMALL)
        remote = connect(one.address, Config())
        with pytest.raises(ProposalTooLarge, match=r"max_message_bytes.*vs. 2097152"):
            await RpcClient.query(cast("RpcClient", remote), bytes(3 * MIB), timeout=20)
        await remote.close()
        assert one.node.calls == []

    async def test_a_request_above_the_limit_of_the_client(self, machines: Machines) -> None:
        one = await machines.start(1)
        remote = connect(one.address, SMALL)
        with pytest.raises(ProposalTooLarge, match=r"max_message_bytes.*vs. 2097152"):
            await RpcClient.query(cast("RpcClient", remote), bytes(3 * MIB), timeout=20)
        await remote.close()

    async def test_a_response_above_the_limit_of_the_client(self, machines: Machines) -> None:
        one = await machines.start(1)
        one.node.answer = bytes(3 * MIB)
        remote = connect(one.address, SMALL)
        with pytest.raises(TransportError, match=r"the response .*max_message_bytes"):
            await RpcClient.query(cast("RpcClient", remote), b"?", timeout=20)
        await remote.close()

    @pytest.mark.slow
    async def test_the_outcome_is_unknown_if_the_response_to_a_mutation_is_too_large(
        self, machines: Machines
    ) -> None:
        one = await machines.start(1, node=FullOfMetadata(1))
        remote = connect(one.address, SMALL)
        with pytest.raises(OutcomeUnknown, match=r"the response .*max_message_bytes"):
            await remote.leave_joint(timeout=20)
        await remote.close()

    async def test_the_same_with_the_limit_of_the_node(self, machines: Machines) -> None:
        one = await machines.start(1, node=FullOfMetadata(1), config=SMALL)
        remote = connect(one.address, Config())
        with pytest.raises(OutcomeUnknown, match=r"the response .*max_message_bytes"):
            await remote.leave_joint(timeout=20)
        await remote.close()


class TestProposals:
    async def test_a_proposal_above_the_limit_does_not_affect_others(
        self, machines: Machines
    ) -> None:
        one = await machines.start(1, config=SMALL)
        remote = connect(one.address, Config())
        # Before and after the node has sent its limit.
        futures = [runs.propose(remote, d, timeout=20) for d in (b"a", bytes(3 * MIB), b"b")]
        with pytest.raises(ProposalTooLarge, match="8388608 here and 2097152 for"):
            await futures[1]
        assert [await futures[0], await futures[2]] == [b"re:a", b"re:b"]
        with pytest.raises(ProposalTooLarge, match="max_message_bytes"):
            await runs.propose(remote, bytes(3 * MIB), timeout=20)
        await remote.close()

    async def test_a_result_above_the_limit_does_not_affect_others(
        self, machines: Machines
    ) -> None:
        """gRPC once closed the whole stream with all other proposals."""
        one = await machines.start(1)
        came: asyncio.Queue[asyncio.Future[bytes]] = asyncio.Queue()
        one.node.on_propose = lambda _, answer: came.put_nowait(answer)
        remote = connect(one.address, SMALL)
        large, other = (runs.propose(remote, data, timeout=20) for data in (b"a", b"b"))
        first, second = await came.get(), await came.get()
        first.set_result(bytes(3 * MIB))
        with pytest.raises(OutcomeUnknown, match="was applied, but its result of 3145728 bytes"):
            await large
        second.set_result(b"fine")
        assert await other == b"fine"
        await remote.close()

    @pytest.mark.slow
    async def test_the_limit_is_requested_again_after_a_restart(self, machines: Machines) -> None:
        one = await machines.start(1, config=SMALL)
        remote = connect(one.address, Config())
        with pytest.raises(ProposalTooLarge):
            await runs.propose(remote, bytes(3 * MIB), timeout=20)
        await one.transport.stop(grace=1)
        await machines.start(1, port=one.port)
        # The client may detect the end of the old stream only with this proposal.
        await asyncio.gather(runs.propose(remote, b"x", timeout=5), return_exceptions=True)
        assert len(await runs.propose(remote, bytes(3 * MIB), timeout=20)) == 3 + 3 * MIB
        await remote.close()


class TestPeers:
    @pytest.mark.slow
    @pytest.mark.parametrize(("sender", "receiver"), [(Config(), SMALL), (SMALL, Config())])
    async def test_messages_above_the_limit_are_split(
        self, machines: Machines, sender: Config, receiver: Config
    ) -> None:
        """If an entry cannot be replicated, no later entry can be replicated either."""
        one, two = await machines.start(1, config=sender), await machines.start(2, config=receiver)
        one.knows(two)
        sent = [message(2, 1, 1), append(2, 1, 5 * MIB), message(2, 1, 2)]
        one.transport.send(sent[:1])
        await two.node.until(lambda: two.node.received)
        one.transport.send(sent[1:])
        await two.node.until(lambda: len(two.node.received) == 3)
        assert two.node.received == sent
        assert one.node.unreachable == []

    @pytest.mark.slow
    async def test_non_members_cannot_send_split_messages(self, machines: Machines) -> None:
        one, two = await machines.start(1), await machines.start(2, node=NodeWithoutMembers(2))
        one.knows(two)
        one.transport.send([append(2, 1, 9 * MIB)])
        await one.node.until(lambda: one.node.unreachable)
        assert two.node.received == []

    @pytest.mark.slow
    async def test_the_default_limits_allow_the_largest_proposal(self, machines: Machines) -> None:
        one, two = await machines.start(1), await machines.start(2)
        one.knows(two)
        big = append(2, 1, Config().max_proposal_bytes)
        one.transport.send([big])
        await two.node.until(lambda: two.node.received)
        assert two.node.received == [big]


class TestNonMembers:
    @pytest.fixture
    def together(self, monkeypatch: pytest.MonkeyPatch) -> list[int]:
        """The number of concurrent calls of `unpack` at the start of each call."""
        counts: list[int] = []
        inside, lock = 0, threading.Lock()
        second = threading.Event()

        def unpack(packed: bytes, *, max_entries: int) -> tuple[list[Message], int]:
            nonlocal inside
            with lock:
                inside += 1
                counts.append(inside)
            if inside > 1:
                second.set()
            # Long enough for a concurrent call, if that is allowed.
            second.wait(0.3)
            try:
                return unpack_batch(packed, max_entries=max_entries)
            finally:
                with lock:
                    inside -= 1

        monkeypatch.setattr(server, "unpack_batch", unpack)
        return counts

    @pytest.mark.slow
    async def test_large_batches_of_non_members_are_decoded_one_at_a_time(
        self, machines: Machines, together: list[int]
    ) -> None:
        """Each thread takes the interpreter from the event loop; six took all of it."""
        one = await machines.start(1, node=NodeWithoutMembers(1))
        non_members = [await machines.start(number) for number in (100, 101, 102)]
        for non_member in non_members:
            non_member.knows(one)
            non_member.transport.send([append(1, non_member.node.node_id, MIB)])
        async with asyncio.timeout(20):
            await one.node.until(lambda: len(one.node.received) == 3)
        assert together == [1, 1, 1]
