"""Membership changes by a client. The methods are the same as those of a node."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from raftify import InitialRole, Peer, Peers, create_client
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState
from raftify.errors import (
    ConfChangeRejected,
    ConfigError,
    DeadlineExceeded,
    JoinRejected,
    LocalApplyPending,
    NotLeader,
    OutcomeUnknown,
    QueryFailed,
)
from raftify.wire.records import decode_peers
from tests.support.fake_cluster import FakeCluster, address_of
from tests.support.local_cluster import LocalCluster, without_store_ids
from tests.support.machines import Tally
from tests.support.simulation import virtual_time


@virtual_time
async def test_a_change_without_effect_is_confirmed_by_the_leader() -> None:
    """A former leader that has not stepped down yet has an older membership."""
    cluster = FakeCluster()
    former, present = cluster.nodes[1], cluster.nodes[2]
    whole = former.membership = cluster.membership
    smaller = cluster.membership_of({1: former, 2: present}, index=9)

    def replaced() -> None:
        cluster.membership = present.membership = smaller
        cluster.elect(2)

    def changed() -> None:
        cluster.membership = whole

    async with cluster.client() as client:
        assert await client.change_membership({3, 2, 1}) == whole
        assert cluster.calls("read_index") == [1, 0, 0]
        # An empty change, which returns when the remaining members have persisted the membership.
        assert cluster.calls("change_config") == [1, 0, 0]
        former.script.append(replaced)
        present.script += [lambda: None, changed]  # the read index, then the change
        assert await client.change_membership({3, 2, 1}) == whole
    assert cluster.calls("change_config") == [1, 1, 0]
    assert cluster.changes[0] == ConfChangeV2()
    assert decode_peers(cluster.changes[1].context) == ()
    assert cluster.changes[1].changes == (ConfChangeSingle(ConfChangeType.ADD_NODE, 3),)


@virtual_time
async def test_a_late_local_apply_of_an_intermediate_step_is_not_reported() -> None:
    """LocalApplyPending says that the change was successful. Here, more steps are necessary."""
    cluster = FakeCluster()
    joint = replace(
        cluster.membership,
        index=5,
        conf_state=ConfState(voters=(1, 2), voters_outgoing=(1, 2, 3)),
    )
    final = FakeCluster.membership_of([1, 2], index=6)
    async with cluster.client() as client:
        cluster.nodes[1].script.append(LocalApplyPending("late", result=joint))
        cluster.nodes[1].script.append(ConfChangeRejected("the second step failed"))
        with pytest.raises(OutcomeUnknown, match=r"voters were changed, but .* second step failed"):
            await client.change_membership({1, 2})
        cluster.nodes[1].script.append(LocalApplyPending("late", result=joint))
        cluster.nodes[1].script.append(LocalApplyPending("late", result=final))
        with pytest.raises(LocalApplyPending) as caught:
            await client.change_membership({1, 2})
        assert caught.value.result == final


@virtual_time
async def test_a_change_with_unknown_outcome_is_not_retried() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        cluster.nodes[1].script.append(OutcomeUnknown("the connection broke"))
        with pytest.raises(OutcomeUnknown, match="broke"):
            await client.change_membership({1, 2})
        assert cluster.calls("change_config") == [1, 0, 0]


@virtual_time
async def test_all_steps_of_a_change_share_one_deadline() -> None:
    cluster = FakeCluster()
    async with cluster.client(3) as client:
        cluster.nodes[1].script.append(lambda: cluster.elect(2))
        await client.add_learner(4, "10.0.0.4:60061", metadata=b"rack 7", timeout=3)
        assert cluster.calls("change_config") == [1, 1, 0]
        assert cluster.calls("wait_for_member") == [0, 1, 0]
        assert all(timeout <= 3 for node in cluster.nodes.values() for timeout in node.timeouts)
        (change,) = cluster.changes
        assert change.changes == (ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 4),)
        assert decode_peers(change.context) == (
            Peer(4, "10.0.0.4:60061", metadata=b"rack 7", initial_role=InitialRole.LEARNER),
        )
        await client.add_learner(5, "10.0.0.5:60061", blocking=False)
        assert cluster.calls("wait_for_member") == [0, 1, 0]


@virtual_time
async def test_a_timeout_names_the_missing_node() -> None:
    """The response of a busy leader may arrive after the deadline."""
    cluster = FakeCluster(1)
    async with cluster.client() as client:
        await client.propose(b"1")
        cluster.nodes[1].silent = True
        with pytest.raises(
            DeadlineExceeded, match=r"request to wait for node 2: no response within 1 s"
        ):
            await client.admin.wait_for_member(2, timeout=1.0)


@virtual_time
async def test_a_conf_change_can_be_combined_with_addresses() -> None:
    cluster = FakeCluster()
    change = ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.ADD_NODE, 6),))
    async with cluster.client() as client:
        await client.change_config(change, {6: "10.0.0.6:1"})
    assert decode_peers(cluster.changes[0].context) == (Peer(6, "10.0.0.6:1"),)


@virtual_time
async def test_invalid_arguments_are_rejected_without_a_request() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        for voters, message in (((), "at least one voter"), ([1, 1], "twice"), ("12", "node ids")):
            with pytest.raises(TypeError if voters == "12" else ConfigError, match=message):
                await client.change_membership(voters)  # type: ignore[arg-type]
        with pytest.raises(ConfigError, match="members is empty"):
            await client.initialize({})
        with pytest.raises(ConfigError, match="differs from its key"):
            await client.initialize({1: Peer(2, "a:1")})  # type: ignore[dict-item]
        with pytest.raises(ConfigError, match="address"):
            await client.add_learner(4, "nowhere")
    assert cluster.connections == []


@virtual_time
async def test_initialize_is_sent_to_the_first_address() -> None:
    cluster = FakeCluster()
    async with cluster.client(2, 3) as client:
        cluster.nodes[2].script.append(NotLeader())
        with pytest.raises(NotLeader):
            await client.initialize({2: address_of(2)})
        await client.initialize({2: address_of(2), 3: address_of(3)})
    assert cluster.calls("initialize") == [0, 2, 0]


@pytest.mark.slow
@pytest.mark.real
async def test_creating_and_changing_a_real_cluster(tmp_path: Path) -> None:
    """All changes are made by a client."""
    async with LocalCluster(tmp_path, learner_max_lag=10) as cluster:
        nodes = {i: await cluster.waiting(i) for i in (1, 2, 3, 4)}
        addresses = {i: node.address for i, node in nodes.items()}
        initial_peers = Peers(
            [
                Peer(1, addresses[1], metadata=b"rack 1"),
                Peer(2, addresses[2]),
                Peer(3, addresses[3], initial_role=InitialRole.LEARNER),
            ]
        )
        async with create_client(addresses[3]) as learner:
            with pytest.raises(ConfigError, match=r"\(node 3\) is a learner"):
                await learner.initialize(initial_peers)
        async with create_client(addresses[2]) as client:
            membership = await client.initialize(initial_peers)
            assert membership.conf_state.voters == (1, 2)
            assert membership.conf_state.learners == (3,)
            assert membership.peers[1].metadata == b"rack 1"
            again = await client.initialize(initial_peers)
            assert without_store_ids(again) == without_store_ids(membership)
            with pytest.raises(ConfChangeRejected, match="already a member of"):
                await client.initialize({2: addresses[2]})
            assert await client.propose(b"a", timeout=30) == b"a:1"
            await client.add_learner(4, addresses[4])
            assert nodes[4].raft.metrics().membership.is_member(4)
            membership = await client.change_membership({1, 3, 4}, retain=True)
            assert membership.conf_state.voters == (1, 3, 4)
            assert membership.conf_state.learners == (2,)
            membership = await client.change_config(remove=[2])
            assert sorted(membership.peers) == [1, 3, 4]
            with pytest.raises(JoinRejected, match="never used again"):
                await client.add_learner(2, addresses[2])
            with pytest.raises(ConfChangeRejected, match="node 9 is not a member"):
                await client.admin.wait_for_member(9)
            again = await client.change_membership({1, 3, 4})
            assert without_store_ids(again) == without_store_ids(membership)
            assert await client.propose(b"a") == b"a:2"


@pytest.mark.slow
@pytest.mark.real
async def test_a_failed_read_state_does_not_stop_the_node(tmp_path: Path) -> None:
    class TallyWithoutEncode(Tally):
        def encode(self) -> bytes:
            raise OSError("no words")

        async def snapshot(self) -> bytes:
            return super().encode()

    async with LocalCluster(tmp_path, make_machine=TallyWithoutEncode) as cluster:
        first_node = await cluster.bootstrap()
        async with create_client(first_node.address) as client:
            with pytest.raises(
                QueryFailed, match="encode of TallyWithoutEncode raised OSError at "
            ) as failed:
                await client.read_state()
            assert "no words" not in str(failed.value)
            assert await client.propose(b"a") == b"a:1"
