"""Handshakes contain the current cluster UID."""

from __future__ import annotations

import pytest

from raftify.transport.interface import Handshake
from tests.transport.fakes import Machines, message, snapshot_message


@pytest.mark.real
async def test_a_stream_is_reopened_when_the_cluster_uid_is_known(machines: Machines) -> None:
    """A joining node learns the cluster UID through existing streams. No message is lost."""
    one, two = await machines.start(1), await machines.start(2)
    cluster_uids: list[str] = []
    check_handshake = two.node.check_handshake

    def listen(handshake: Handshake) -> None:
        cluster_uids.append(handshake.cluster_uid)
        check_handshake(handshake)

    two.node.check_handshake = listen  # type: ignore[method-assign]  # it calls the original method
    one.knows(two)
    one.transport.send([message(2, 1, index=1)])
    await two.node.until(lambda: len(two.node.received) == 1)
    assert set(cluster_uids) == {""}
    one.node.cluster_cluster_uid = "theirs"
    cluster_uids.clear()
    one.transport.send([message(2, 1, index=2)])
    await two.node.until(lambda: len(two.node.received) == 2)
    assert set(cluster_uids) == {"theirs"}
    assert one.node.unreachable == []
    cluster_uids.clear()
    one.transport.send([snapshot_message(2, 1, None)])
    await one.node.until(lambda: one.node.snapshots == [(2, True)])
    assert cluster_uids[0] == "theirs"
