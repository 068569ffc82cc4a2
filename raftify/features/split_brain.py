"""SplitBrainCheck: finds other clusters with the same name, and then stops this node from leading.

Two clusters with one name would both accept the writes of clients. That can happen in two ways: a
node creates a cluster because its disk is missing while all other members are down, or old members
still run after `raftify-cli recover`. This module detects both in the answers of `Discovery`, so
only after the clusters can reach each other.

Another cluster *claims* this node if it has a member with this machine's name or address, or if
this node's cluster was recovered from it (a *predecessor*). Such a cluster is a *rival* if at least
as many nodes answer for it as for this node's cluster. This node counts itself, and as the leader
it counts its active members instead of their answers. A node with a rival steps down, and does not
campaign. A predecessor that was found with a leader is a rival with any number of nodes, until none
of them answers, because its members do not stop. Any other claim only causes an error in the log. A
cluster without a claim is ignored.

Example: node a of the cluster {a, b, c} starts without its disk while b and c are down. It lists
only itself, and creates the cluster {a}. Then b and c return, and call a. Two nodes answer for the
old cluster and one for the new one, so a stops leading. The nodes b and c continue.

Invariants:

- Any program can invent a cluster. So only a *credible* cluster can be a rival. One trusted answer
  makes a cluster credible. Its answers from all addresses then count.
- An answer is trusted if its address is in the settings or in the membership. If this node's
  cluster has one voter, or the node lists only itself, an answer from another address is also
  trusted. The cluster in that answer must contain this machine.
- The only voter of a cluster leads only after `Discovery.has_listened`. That holds at each start,
  because an earlier one may have created a second cluster while the other members were down.
- If its log has no write yet, the only voter stops with an error when it finds a rival.
- A node may lead again when the other cluster is no longer a rival. The only voter of a cluster may
  not until its restart, unless the rival was a predecessor.
- The node stops with an error if a cluster that was recovered from its own (a *successor*) answers
  at the address of a member. A recovery can be a mistake, so there are three exceptions: this node
  has had a leader in the last 10 s, the successor has had no leader yet, or the successor has found
  a leader of this cluster. The last one lets a member restart. The old members then continue, and
  are the rival of the successor until an operator stops one of the two clusters.
- A successor with several voters yields only to old members at addresses that it lists. If it keeps
  its leader for 20 s without yielding, this node stops even though it has a leader. Otherwise both
  clusters would accept writes for good.
- A node that has stopped for a successor does not start again (`RestartFiles.set_replaced`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from raftify.errors import PeerRejected, RaftifyError, StorageError, StoreIdMismatch
from raftify.node.feature import Feature
from raftify.node.loop.ready_loop import ReadyLoop
from raftify.node.shared.context import NodeContext
from raftify.node.start.discovery import ClusterSettings, Discovery, store_of
from raftify.settings.peers import DiscoveryAnswer
from raftify.storage.log_state import BOOTSTRAP_INDEX

#: Seconds after its last contact with a leader in which a node does not stop for a successor. An
#: election must not end a working cluster.
_ELECTION_SECONDS: Final = 10.0
#: Seconds in which a successor must yield to a working cluster. An answer of `Discovery` expires
#: earlier, so a single answer before a partition is not sufficient to stop this node.
_YIELD_SECONDS: Final = 20.0


class SplitBrainCheck(Feature):
    """Sets `NodeState.must_not_lead`. `ClusterBootstrap` calls it before each decision.

    It calls `on_failed(error)` if `raftify-cli recover` has replaced this node's cluster, or if
    this node has just created a cluster beside its real one.
    """

    def __init__(
        self,
        context: NodeContext,
        settings: ClusterSettings,
        discovery: Discovery,
        ready_loop: ReadyLoop,
        on_failed: Callable[[RaftifyError], None],
    ) -> None:
        self._context = context
        self._state = context.state
        self._logger = context.logger
        self._settings = settings
        self._discovery = discovery
        self._ready_loop = ready_loop
        self._on_failed = on_failed
        #: The UIDs of other clusters that were reported, but do not stop this node from leading.
        self._reported_clusters: set[str] = set()
        #: The UID of the last reported cluster that was recovered from this one.
        self._reported_successor = ""
        #: The time of the event loop until which this node's cluster counts as working.
        self._works_until = 0.0
        #: By address: the time since which a successor with several voters has a leader, and does
        #: not yield.
        self._unyielding_since: dict[str, float] = {}
        #: The UIDs of the predecessors that were found with a leader, and still answer. An election
        #: does not change them.
        self._working_predecessors: set[str] = set()
        #: The UID of the rival, or "".
        self._rival = ""
        # The only voter of a cluster first listens for the calls of a rival.
        self._state.must_not_lead = self._state.is_only_voter

    def has_rival(self) -> bool:
        """Return True if this node has found a cluster that stops it from leading."""
        return bool(self._rival)

    def check(self, answers: Mapping[str, DiscoveryAnswer]) -> None:
        """Look for a rival in `answers`, and step down if there is one."""
        state, own_uid = self._state, self._state.cluster_uid
        if self._discovery.has_leader():
            self._works_until = asyncio.get_running_loop().time() + _ELECTION_SECONDS
        self._update_unyielding(answers)
        has_others = any(a.membership.cluster_uid not in ("", own_uid) for a in answers.values())
        has_work = has_others or state.must_not_lead or self._reported_clusters
        if not has_work or not state.membership.member_ids():
            return
        self._check_successor(answers, own_uid)
        # By cluster: the processes that answer for it. Addresses could count a node twice, and this
        # node can also answer itself, at another name for its address.
        nodes = {own_uid: {self._discovery.process_id}}
        claiming: set[str] = set()
        stores = {store_of(peer) for peer in state.membership.peers.values()}
        predecessors = state.membership.predecessor_uids
        for answer in answers.values():
            uid = answer.membership.cluster_uid
            if uid not in predecessors and store_of(answer.node) in stores:
                # A member that is still new answers without a UID. It counts for this cluster,
                # because it needs a leader of this cluster for its log.
                uid = own_uid
            nodes.setdefault(uid, set()).add(answer.process_id)
            if uid in predecessors or (uid != own_uid and self._discovery.has_this_machine(answer)):
                claiming.add(uid)
        supporters = len(nodes[own_uid])
        if state.is_leader:
            is_inactive = self._context.activity.is_inactive
            supporters = sum(not is_inactive(node_id) for node_id in state.membership.peers)
        credible = sorted(claiming & self._credible_clusters(answers))
        working = self._working_predecessors
        # The answer of a follower is sufficient. Its leader can stop before this node has asked it.
        working.update(a.membership.cluster_uid for a in answers.values() if a.leader_id)
        working.intersection_update(credible, predecessors)
        self._discovery.is_yielding = bool(working)
        rivals = (uid for uid in credible if uid in working or len(nodes[uid]) >= supporters)
        rival = next(rivals, "")
        reported, self._reported_clusters = self._reported_clusters, claiming - {rival}
        for uid in sorted(self._reported_clusters - reported):
            self._report(uid, answers, is_rival=False)
        if state.must_not_lead and not (rival or self._rival):  # the only voter still listens
            if self._discovery.has_listened():
                state.must_not_lead = False
                self._ready_loop.campaign_when_idle()
            return
        if rival and rival != self._rival:
            self._on_rival(rival, answers)
        elif self._rival and not rival:
            if state.is_only_voter and self._rival not in predecessors:
                return  # The other cluster is only down, and its clients may come back.
            self._logger.info("cluster %s does not answer: leading is allowed", self._rival)
        self._rival = rival
        state.must_not_lead = bool(rival)
        if rival and state.is_leader:
            self._context.queue.put_call(lambda raw: raw.step_down())

    def _update_unyielding(self, answers: Mapping[str, DiscoveryAnswer]) -> None:
        """Update `_unyielding_since`."""
        now = asyncio.get_running_loop().time()
        self._unyielding_since = {
            address: self._unyielding_since.get(address, now)
            for address, answer in answers.items()
            if self._state.cluster_uid in answer.membership.predecessor_uids
            and len(answer.membership.conf_state.voters) > 1
            and answer.leader_id
            and not answer.is_yielding
        }

    def _on_rival(self, uid: str, answers: Mapping[str, DiscoveryAnswer]) -> None:
        """Report a new rival. Stop if this node has no data that an operator could need."""
        state = self._state
        # The entry after the first membership is the empty one of the first leader.
        has_writes = self._context.raw.last_index > BOOTSTRAP_INDEX + 1
        if has_writes or not state.is_only_voter or state.membership.predecessor_uids:
            self._report(uid, answers, is_rival=True)
            return
        error = StoreIdMismatch(
            f"{state.label} has started a new cluster, but this machine is a member of the cluster "
            f"at {_addresses_of(uid, answers)}. Its data directory was probably lost, or is not "
            "mounted. It has accepted no write. Start it with the old directory. If that is lost, "
            "delete the new one, and start with `Raft.open` and the addresses of all members. Or "
            "remove the old id with `raftify-cli member remove`, and join with `Raft.request_id` "
            "and `join_cluster`"
        )
        self._on_failed(error)

    def _report(self, uid: str, answers: Mapping[str, DiscoveryAnswer], *, is_rival: bool) -> None:
        """Log an error that says where the cluster `uid` runs, and what the operator must do."""
        where = _addresses_of(uid, answers)
        state = self._state
        effect = f"{state.label} does not lead and accepts no writes"
        if state.leader_id and not state.is_leader:
            effect = f"{state.label} does not become leader"
        if uid in self._state.membership.predecessor_uids:
            text = f"this cluster was recovered, but old members still run at {where}"
            # Stopping the old members would lose their writes, if they have a majority.
            text += (
                ". If the recovery was a mistake, stop this node, and start it with an empty "
                "directory. Otherwise stop them"
            )
            text += f". Until then, {effect}" if is_rival else ""
        elif is_rival:
            text = (
                f"this machine also belongs to another cluster with the same name ({uid}, at "
                f"{where}): {effect}. If its data directory was missing at the last start, stop it "
                "and start it with the old directory; or stop the nodes of the other cluster"
            )
        else:
            text = (
                f"another cluster with the same name ({uid}) also contains this machine, but fewer "
                f"nodes answer for it at known addresses: stop its nodes at {where}"
            )
        self._logger.error("%s", text)

    def _credible_clusters(self, answers: Mapping[str, DiscoveryAnswer]) -> set[str]:
        """Return the UIDs of the clusters that can stop this node from leading.

        Any caller can invent a cluster, so a cluster normally needs one answer from a listed
        address. A node that is the only voter, or lists only itself, can learn of its real cluster
        only from callers. So it also trusts a caller whose cluster contains this machine.
        """
        state = self._state
        is_alone = len(state.membership.conf_state.voters) == 1
        trusts_callers = is_alone or self._settings.addresses == (state.address,)
        return {
            answer.membership.cluster_uid
            for address, answer in answers.items()
            if self._discovery.is_listed(address)
            or (trusts_callers and self._discovery.has_this_machine(answer))
        }

    def _check_successor(self, answers: Mapping[str, DiscoveryAnswer], own_uid: str) -> None:
        """Stop if `raftify-cli recover` has replaced this node's cluster; see the module docstring.

        Only the address of a member proves it: a copy of a data directory can be recovered on any
        machine, and can claim any address.
        """
        now = asyncio.get_running_loop().time()
        is_working = now < self._works_until
        for peer in self._state.membership.peers.values():
            answer = answers.get(peer.address)
            if answer is None or own_uid not in answer.membership.predecessor_uids:
                continue
            may_still_yield = now - self._unyielding_since.get(peer.address, now) < _YIELD_SECONDS
            if not (answer.is_yielding or (is_working and may_still_yield)):
                self._stop_for_successor(peer.address)
                return
            if self._reported_successor != answer.membership.cluster_uid:
                self._reported_successor = answer.membership.cluster_uid
                self._logger.error(
                    "the node at %s was recovered or restored as a new cluster, but %s of the old "
                    "cluster still runs. If that was a mistake, start that node with an empty "
                    "directory. Otherwise stop all old members",
                    peer.address, self._state.label,
                )  # fmt: skip

    def _stop_for_successor(self, address: str) -> None:
        """Stop this node, and prevent its restart, because the successor can be down by then."""
        reason = (
            f"the cluster of {self._state.label} was recovered at {address} as a new cluster. Keep "
            "this data directory until you have compared the data, and join with an empty one"
        )
        if files := self._context.storage.restart_files():
            try:
                files.set_replaced(reason)
            except StorageError as error:  # a failed write must not prevent the stop
                self._logger.warning("prevent the restart of this node yourself: %s", error)
        self._on_failed(PeerRejected(reason))


def _addresses_of(uid: str, answers: Mapping[str, DiscoveryAnswer]) -> str:
    """List the addresses that have answered for the cluster `uid`."""
    return ", ".join(sorted(a for a, x in answers.items() if x.membership.cluster_uid == uid))
