"""OwnMembership: probe messages, store ids, and the search for the leader."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from raftify.concurrency.tasks import BackgroundTasks
from raftify.core.types import Message
from raftify.node.members.own_membership import OwnMembership
from raftify.node.shared.state import NodeSetup
from raftify.settings.config import Config
from raftify.settings.peers import Membership, Peer, Peers


class RecordingTransport:
    def __init__(self) -> None:
        self.sent: list[Message] = []

    def send(self, messages: Sequence[Message]) -> None:
        self.sent += messages


def make_monitor(transport: RecordingTransport, store_id: str = "own") -> OwnMembership:
    peers = Peers([Peer(1, "a:1", store_id=store_id), Peer(2, "b:1"), Peer(3, "c:1")])
    state: Any = SimpleNamespace(
        node_id=1,
        address="a:1",
        setup=NodeSetup("a:1"),
        term=5,
        leader_id=0,
        identity=SimpleNamespace(store_id=store_id),
        membership=Membership.of(peers, index=1),
    )
    context: Any = SimpleNamespace(
        state=state,
        transport=transport,
        raw=SimpleNamespace(promotable=True),
        addresses=SimpleNamespace(),
        config=Config(),
        background=BackgroundTasks(logging.getLogger("test")),
        logger=logging.getLogger("test"),
    )
    leader: Any = None
    return OwnMembership(context, leader)


def test_rejections_cause_at_most_one_probe_per_tick() -> None:
    """Without the limit, each rejection caused the next one and kept the event loop busy."""
    transport = RecordingTransport()
    monitor = make_monitor(transport)
    for _ in range(5):
        monitor.contact_members_soon()
    assert transport.sent == []
    monitor.on_tick()
    assert sorted(message.to for message in transport.sent) == [1, 2, 3]
    monitor.on_tick()
    assert len(transport.sent) == 3


def test_the_store_id_is_announced_to_every_member_repeatedly() -> None:
    """Until the log has the store id, each member must record the proof.

    See the decision "Announcing the store id".
    """
    transport = RecordingTransport()
    monitor = make_monitor(transport, store_id="")
    monitor.on_tick()
    assert [message.to for message in transport.sent] == [2, 3]
    for _ in range(Config().raft_config.election_tick - 1):
        monitor.on_tick()
    assert [message.to for message in transport.sent] == [2, 3, 2, 3]


def test_a_contact_message_does_not_have_the_term_of_its_sender() -> None:
    """That term could depose a leader, or let it count an unreachable node as active."""
    transport = RecordingTransport()
    make_monitor(transport, store_id="").on_tick()
    assert {message.term for message in transport.sent} == {1}
