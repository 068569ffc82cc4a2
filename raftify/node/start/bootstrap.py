"""ClusterBootstrap: how a running node gets its cluster. It resumes, joins, creates one, or waits.

All nodes of `Raft.open` start with the same call. An empty data directory can mean a first start, a
new machine, or a lost disk. A node that wrongly creates a cluster would accept writes beside the
real one. So a node decides with the answers of the others (`Discovery`), regularly and after each
answer (decision "Creating a cluster"). A node is *new* if it has no log and no vote. The first case
that applies:

1. The node has a leader. It only warns of doubtful settings.
2. An answer has a membership with the store id of this data directory. A new node takes its id from
   there. The node contacts the leader, in case one of them has an old address of the other.
3. An answer has a membership without this node. If an answer names a leader, the node asks that
   leader to add it (`ask_to_join`), unless it has the log of a removed node. A new node without a
   fixed id first reserves one. The node stops if it is refused for too long: another machine uses
   its name, or its fixed id belongs to another disk.
4. The node is new, and so are all nodes in its list of addresses. They create a cluster.
5. Otherwise the node waits, and logs the reason. A new node also waits, instead of joining, if it
   finds two unrelated clusters. This class sets no time limit for waiting. After a restart, a node
   campaigns once without an election timeout if no answer names a leader.

Example for case 4: the new nodes a, b and c ask each other. Each computes the same first membership
(the *plan*), and puts its UID into its answers. Node a has id 1 in the plan. When it has listened
for calls and all answers have that UID, it writes the first log and campaigns. The nodes b and c
write the same log when its vote request arrives. If a does not do this, b does it a second later.

Before each decision, also in case 1, `SplitBrainCheck` looks for a second cluster with the same
name.

A program can also make these steps itself: `initialize` creates a cluster of given members, and
`Raft.join_cluster` calls `ask_to_join`.

Invariants:

- A node creates a cluster only if it is in its own list, and if all listed nodes have just
  answered that they are new and have the same plan. The plan covers the first state of the state
  machine, because each of these nodes continues with its own one.
- It creates none before `Discovery.has_listened`, and none for about 10 s after a call that names a
  cluster, unless the caller answers that it is new.
- It creates none as a learner, if its settings forbid that, or if its directory still has
  the log of an earlier member. If its state machine objects to the first state, or with
  `ClusterSettings.directory_problem`, the node stops.
- A node with a log or a vote never creates a cluster. A node with a log joins no other cluster.
- At most one action (take an id, create, join) runs at a time.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Final

from raftify.concurrency.tasks import Deadline
from raftify.core.raw_node import RawNode
from raftify.core.types import INVALID_ID, ConfChangeSingle, ConfChangeType, ConfChangeV2, Snapshot
from raftify.errors import (
    ConfChangeRejected,
    ConfigError,
    JoinRejected,
    RaftifyError,
    StorageError,
    StoreIdMismatch,
)
from raftify.errors.effects import write_in_progress
from raftify.node.feature import Rivals
from raftify.node.loop.ready_loop import ReadyLoop
from raftify.node.members.own_membership import OwnMembership
from raftify.node.shared.context import NodeContext
from raftify.node.shared.state import NodeState
from raftify.node.start.discovery import MAX_LISTEN, ClusterSettings, Discovery, store_of
from raftify.settings.peers import (
    MAX_FEATURE_LEVEL,
    DiscoveryAnswer,
    InitialRole,
    Membership,
    Peer,
    Peers,
)
from raftify.storage.log_state import BOOTSTRAP_INDEX, bootstrap_state
from raftify.wire.records import SnapshotDescriptor, encode_peers
from raftify.wire.report import RunningState

#: Seconds between two requests to join.
_JOIN_INTERVAL: Final = 1.0
#: Seconds after which a node gives up if another machine uses its name, in addition to two election
#: timeouts.
_NAME_CONFLICT_TIMEOUT: Final = 10.0
#: Seconds after which a node with a fixed id gives up if the cluster knows that id with another
#: store, in addition to two election timeouts.
_LOST_DISK_TIMEOUT: Final = 3.0
#: Seconds after which a reason for waiting is logged. Most reasons last for a shorter time.
_LOG_DELAY: Final = 1.5
_NO_CLUSTER: Final = (
    "a cluster, because only the nodes in `Config.initial_peers` create one, by default node 1. "
    "Call `join_cluster` with a ticket, or `add_learner` on a member, or `initialize` to create a "
    "new cluster"
)
_LEARNER_WAITS: Final = "a cluster to join. It must not create one, because it is a learner"
#: Seconds after which the same reason for waiting is logged again.
_LOG_INTERVAL: Final = 30.0


class ClusterBootstrap:
    """Decides at each answer of another node what this node does; see `Raft.open`.

    `on_failed(error)` is called if the node must stop.
    """

    def __init__(
        self,
        context: NodeContext,
        settings: ClusterSettings,
        ready_loop: ReadyLoop,
        own_membership: OwnMembership,
        discovery: Discovery,
        rivals: Rivals,
        on_failed: Callable[[RaftifyError], None],
    ) -> None:
        self._context = context
        self._state = context.state
        self._settings = settings
        self._ready_loop = ready_loop
        self._own_membership = own_membership
        self._on_failed = on_failed
        self._logger = context.logger
        self._timeout = context.config.conf_change_request_timeout
        self.discovery = discovery
        self._rivals = rivals
        #: The program has set the id of this node, or gets it from `Raft.request_id`.
        self._has_fixed_id = settings.initial_peers is not None or not settings.addresses
        #: The term at a restart, until the node has had a leader or has campaigned early. A
        #: recovered cluster needs the election timeout to hear of its predecessor.
        may_hurry = not discovery.is_new() and not self._state.membership.predecessor_uids
        self._restart_term = context.raw.term if may_hurry else None
        #: When the reason for waiting is logged next, and with which level.
        self._log_at = 0.0
        self._wait_level = logging.INFO
        #: The earliest time of the next request to join.
        self._join_at = 0.0
        #: Since when the cluster refuses this node; see `_fail_if_repeated`.
        self._conflict_since: float | None = None
        self._has_warned = False
        #: True if an answer since the start has shown a cluster for this node.
        self._has_found_cluster = False
        #: A hash of the state machine's state before the first entry. It is a part of the plan.
        self._first_state = ""
        #: The last action. No decision is made while it runs.
        self._task: asyncio.Task[None] | None = None

    async def hash_first_state(self, find_digest: Callable[[], Awaitable[bytes]]) -> None:
        """At the start, note the state of a node that may create a cluster with others."""
        is_alone = self._settings.addresses in ((), (self._state.address,))
        if self.discovery.is_new() and not is_alone:
            release = repr(self._state.release).encode()
            self._first_state = sha256(await find_digest() + release).hexdigest()

    async def check_first_state(self, find_problem: Callable[[], Awaitable[str]]) -> None:
        """At the start of a node without entries, ask if its state may begin a cluster.

        Raises:
            ConfigError: it may not, and `Raft.bootstrap` has made this node the only member.
        """
        storage = self._context.storage
        # With `bootstrap_from_snapshot`, the log has no entries, but a snapshot replaces the state.
        has_state = SnapshotDescriptor.decode(storage.latest_snapshot().data).file_id
        if has_state or storage.last_index() > BOOTSTRAP_INDEX:
            return
        problem = await find_problem()
        self.discovery.on_first_state(problem)
        if problem and [*self._state.membership.peers] == [self._state.node_id]:
            raise ConfigError(problem)

    def on_tick(self) -> None:
        self.discovery.on_tick(on_answer=self.decide)
        self.decide()

    def answer(self, caller_address: str, cluster_uid: str, store_id: str) -> DiscoveryAnswer:
        """Return this node's answer; see `NodeApi.discover`."""
        answer = self.discovery.answer(caller_address, cluster_uid, store_id)
        return replace(answer, planned_uid=self.planned_uid())

    # -- decisions --------------------------------------------------------------------------

    def decide(self) -> None:
        """Choose the case in the module docstring that applies now, and start its action."""
        state = self._state
        is_busy = self._task is not None and not self._task.done()
        if state.running is not RunningState.RUNNING or is_busy:
            return
        answers = self.discovery.answers()
        self._rivals.check(answers)
        if self.discovery.has_leader():
            self._restart_term = None
            self._wait_for("")
            self._check_settings()
            return
        is_new = self.discovery.is_new()
        if not is_new:
            self._campaign_after_restart(answers.values())
            # Any program can make this node ask an address. A member ignores such answers.
            answers = {a: answer for a, answer in answers.items() if self.discovery.is_listed(a)}
        self._record_addresses(answers.values())
        members = [
            answer
            for address, answer in answers.items()
            if answer.membership.member_ids() and self._is_relevant(address, answer)
        ]
        if state.cluster_uid and not is_new:
            members = [a for a in members if a.membership.cluster_uid == state.cluster_uid]
        elif own := [a for a in members if self._find_own(a.membership) is not None]:
            members = own
        elif self._is_ambiguous(members):
            return
        else:
            members = _without_predecessors(members)
        if members:
            self._has_found_cluster = True
            self._find_leader(members, answers)
        elif is_new:
            self._create_or_wait()
        else:
            self._wait_for_leader(state.membership, answers, state.node_id)

    def _campaign_after_restart(self, answers: Iterable[DiscoveryAnswer]) -> None:
        """Skip the first election timeout, when the answers show no reason to wait.

        An earlier campaign could depose a working leader. It could also revive a cluster that
        `raftify-cli recover` has replaced, before `SplitBrainCheck` has found the successor.
        """
        state = self._state
        if self._context.raw.term != self._restart_term or not self.discovery.has_asked_all():
            return
        self._restart_term = None
        has_objection = any(
            answer.leader_id not in (INVALID_ID, state.node_id)
            or answer.membership.cluster_uid not in ("", state.cluster_uid)
            for answer in answers
        )
        if state.may_campaign_early and not has_objection:
            self._ready_loop.campaign_when_idle()

    def _check_settings(self) -> None:
        """Log once if the settings allow a second cluster, or contradict this node's role."""
        state = self._state
        is_voter = state.node_id in state.membership.conf_state.voters
        if self._settings.is_learner and is_voter and not self._has_warned:
            self._has_warned = True
            self._logger.warning(
                "the option `learner` has no effect, because this node is a voter: remove it, or "
                "run `raftify-cli member demote`"
            )
        creates_alone = self._settings.can_create and self._settings.addresses == (state.address,)
        if creates_alone and len(state.membership.peers) > 1 and not self._has_warned:
            self._has_warned = True
            self._logger.warning(
                "`cluster` contains only this node, but its cluster has %d: add their addresses. "
                "Otherwise this node can create a second cluster if its data directory is missing",
                len(state.membership.peers),
            )

    def _record_addresses(self, answers: Iterable[DiscoveryAnswer]) -> None:
        """Use the addresses at which members have answered.

        If all nodes move at the same time, no leader exists that could update the membership. A
        member that is still new may not know its id, so it is recognized by its store.
        """
        membership = self._state.membership
        ids = {store_of(peer): i for i, peer in membership.peers.items() if peer.store_id}
        for answer in answers:
            is_member = answer.membership.cluster_uid == membership.cluster_uid
            node_id = answer.node.node_id if is_member else ids.get(store_of(answer.node), 0)
            if node_id in membership.peers:
                self._context.addresses.suggest_address(node_id, answer.node.address_for_members)

    def _is_relevant(self, address: str, answer: DiscoveryAnswer) -> bool:
        """Return True if the answer is from the configured cluster, or one with this machine."""
        return (
            self._find_own(answer.membership) is not None
            or answer.membership.cluster_uid == self._state.cluster_uid
            or address in self.discovery.addresses
            or (self._settings.initial_peers is None and self.discovery.has_this_machine(answer))
        )

    def _find_leader(
        self, members: list[DiscoveryAnswer], answers: Mapping[str, DiscoveryAnswer]
    ) -> None:
        """Contact the leader, join the cluster, or wait, according to the newest membership.

        Args:
            members: the answers that have a membership of the cluster for this node.
            answers: all answers by address, to explain a wait.
        """
        state = self._state
        newest = max(members, key=lambda answer: answer.membership.index).membership
        if newest.index < state.membership.index:
            newest = state.membership
        own = self._find_own(newest)
        is_new = self.discovery.is_new()
        if is_new and own and not self._is_assigned(own.node_id, newest.cluster_uid):
            # In a static cluster, start the log without waiting for a message. The only member with
            # a log can be a learner, which never campaigns.
            adopt = self._adopt(newest, own, creates=self._settings.initial_peers is not None)
            self._start(adopt, "start with the membership of the cluster")
            return
        leader = next((a for a in members if a.leader_id != INVALID_ID and a.leader_address), None)
        if leader is None or leader.leader_id == state.node_id:
            self._conflict_since = None
            own_id = INVALID_ID if is_new else state.node_id
            self._wait_for_leader(newest, answers, own_id)
        elif is_new and self._has_fixed_id and self._has_lost_disk(newest):
            error = StoreIdMismatch(
                f"the cluster knows node {state.node_id} with another store: its disk was wiped or "
                "replaced, so its votes are lost. Remove the node from the cluster and let the "
                "machine join with a new id. `Raft.open` does this automatically"
            )
            # Do not stop at once. If other disks are lost, too, the leader is about to step down,
            # and this node must report the lost majority instead.
            self._fail_if_repeated(error, after=_LOST_DISK_TIMEOUT)
        elif own or (newest.is_member(state.node_id) and (self._has_fixed_id or not is_new)):
            # The leader may have an old address of this node, or this node one of the leader.
            known = state.membership.peers.get(leader.leader_id)
            if leader.membership.index >= state.membership.index or known is None:
                known = leader.membership.peers.get(leader.leader_id)
            address = known.address_for_members if known else leader.leader_address
            self._context.addresses.suggest_address(leader.leader_id, address)
            self._own_membership.contact_members(leader.leader_id)
        elif is_new or not newest.was_removed(state.node_id):
            if is_new and not self._settings.addresses:
                self._wait_for_program()
                return
            # A cluster regards ids below its highest one as used. So lower ids must join first.
            lower = [i for i in self._settings.initial_peers or () if i < state.node_id]
            missing = [i for i in lower if not newest.is_member(i) and not newest.was_removed(i)]
            if missing:
                self._wait_for(f"nodes {missing} to join before it, because their ids are lower")
                return
            if asyncio.get_running_loop().time() >= self._join_at:
                self._start(self._join(leader), "join the cluster")

    def _has_lost_disk(self, membership: Membership) -> bool:
        """Return True if `membership` contains this node's id with another store."""
        known = membership.peers.get(self._state.node_id)
        return known is not None and store_of(known) not in ("", store_of(self._state.own_peer()))

    def _create_or_wait(self) -> None:
        """Create a cluster if all conditions hold. Otherwise record the first reason against it."""
        if not self._settings.addresses:
            self._wait_for_program()
            return
        plan, missing = self._plan()
        state = self._state
        settings = self._settings
        answers = self.discovery.answers(max_age=MAX_LISTEN).values()
        callers = self._callers_with_data()
        if plan is None:
            is_rejected = any(map(self.discovery.rejections.get, self.discovery.addresses))
            self._wait_for(missing, needs_operator=is_rejected)
        elif callers:
            self._wait_for(f"the cluster of {', '.join(callers)}, which called this node")
        elif self._has_found_cluster and settings.addresses == (state.address,):
            # With only its own address, no other answer keeps this node from creating a second
            # cluster. With a longer list it may create one, because all disks can be lost.
            self._wait_for(
                "the cluster of this machine, which has answered before. If it no longer exists, "
                "start this node again"
            )
        elif settings.was_member:
            self._wait_for(
                "a cluster to join. Its data directory has the log of an earlier member in a "
                "subdirectory, so it creates no cluster. To continue with that log, stop the node "
                f"and run `raftify-cli recover {self._context.storage.path}`. To start without "
                "data, use an empty directory"
            )
        elif self._settings.is_learner:
            self._wait_for(_LEARNER_WAITS)
        elif not settings.can_create:
            self._wait_for(
                "a cluster to join. It must not create one, because `create` is False, or because "
                "`cluster` is a DNS name and `initial_size` is missing"
            )
        elif any(a.planned_uid not in ("", plan.cluster_uid) for a in answers):
            self._wait_for(self._explain_other_plans(), needs_operator=True)
        elif not all(a.planned_uid for a in answers):
            self._wait_for("the other new nodes; their logs contain the reason")
        elif not self._has_fresh_answers():
            self._wait_for(
                f"answers of all new nodes within {self.discovery.listen_seconds:g} s. If the "
                "network is slower, increase `tick_interval` on all nodes"
            )
        elif self.discovery.has_listened():
            self._create(plan)

    def _wait_for_program(self) -> None:
        """Wait as a new node of `Raft.bootstrap`, which neither creates nor joins by itself."""
        is_joining = bool(self._state.start.joining_cluster_uid)
        self._wait_for("the cluster of its ticket to add it" if is_joining else _NO_CLUSTER)

    def _has_fresh_answers(self) -> bool:
        """Return True if no node of the plan can have created another cluster since its answer.

        A node can answer that it is new, and then restart with another list of addresses. It then
        listens again before it creates a cluster. So an answer is valid for the time of listening.
        """
        plan, _ = self._plan(max_age=self.discovery.listen_seconds)
        return plan is not None

    def _explain_other_plans(self) -> str:
        """Return the possible reasons why the new nodes have different plans."""
        text = "the same settings on all nodes: their lists of nodes differ, or their releases"
        if not self._first_state:
            return text
        return (
            f"{text}, or the first states of their state machines (this one has the hash "
            f"{self._first_state[:8]}). To keep existing data, start its node with only its own "
            "address, and let the others join, which replaces their data. If equal states have "
            "different snapshots, as with gzip, implement `digest`"
        )

    def _create(self, plan: Membership) -> None:
        """Create the cluster `plan`, or take an id in it and wait for the node that creates it.

        Node 1 of the plan creates it when it has listened. The settings of node 1 can forbid
        that (`create=False`), so node 2 does it after one more second, and so on. Each node counts
        from its own start. The nodes of a static cluster all start their logs at once.
        """
        own = self._find_own(plan)
        assert own is not None
        is_static = self._settings.initial_peers is not None
        if self.discovery.creation_problem:
            self._on_failed(ConfigError(self.discovery.creation_problem))
        elif is_static or self.discovery.has_listened(extra_seconds=own.node_id - 1):
            names = ", ".join(peer.address for peer in plan.peers.values())
            self._logger.info("creating a cluster of %s", names)
            self._start(self._adopt(plan, own, creates=True), "create a cluster")
        elif not self._is_assigned(own.node_id, plan.cluster_uid):
            self._start(self._adopt(plan, own), "create a cluster")

    def _find_own(self, membership: Membership) -> Peer | None:
        """Return the member that has this node's store."""
        own = store_of(self._state.own_peer())
        return next((p for p in membership.peers.values() if store_of(p) == own), None)

    def _callers_with_data(self) -> list[str]:
        """Return the callers of existing clusters. While there are any, this node creates none."""
        # A caller that answers that it is new has no data. It calls because it has taken its id in
        # a planned cluster.
        found = self.discovery.answers(max_age=MAX_LISTEN)
        return [a for a in self.discovery.callers if a not in found or not found[a].is_new]

    def planned_uid(self) -> str:
        """Return the UID of the cluster that this node is ready to create, or ""."""
        if not self.discovery.is_new() or self._settings.was_member or self._callers_with_data():
            return ""
        plan, _ = self._plan()
        return "" if plan is None else plan.cluster_uid

    def _plan(self, max_age: float = MAX_LISTEN) -> tuple[Membership | None, str]:
        """Return the first membership of the cluster that this node would create, and "".

        If there is none yet, return None and a text that says what the node waits for. All new
        nodes compute the same membership from the same answers, of at most `max_age` seconds.
        """
        settings, discovery = self._settings, self.discovery
        answers = discovery.answers(max_age=max_age)
        # Behind some routers, a node cannot reach its own address.
        nodes = {self._state.address: self._state.own_peer()}
        nodes.update((a, discovery.with_store_id(answer.node)) for a, answer in answers.items())
        peers = {nodes[a].store_id: nodes[a] for a in discovery.addresses if a in nodes}
        # The nodes must also reach each other at the addresses that will be in the membership.
        needed = dict.fromkeys([*discovery.addresses, *(p.address for p in peers.values())])
        silent = [address for address in needed if address not in nodes]
        if silent or not peers:
            return None, self._missing_answers(silent)
        old = [nodes[a].address for a in needed if a in answers and not answers[a].is_new]
        if old:
            return None, f"a leader: {', '.join(old)} has data of a cluster"
        if self._state.identity.store_id not in peers:
            if self._settings.is_learner:
                return None, _LEARNER_WAITS
            return None, (
                f"a cluster to join: `cluster` does not contain this node ({self._state.address}), "
                "so it cannot create one"
            )
        wrong = [p.address for p in peers.values() if nodes[p.address].store_id != p.store_id]
        if wrong:
            return None, f"other settings: the address {wrong[0]} leads to another node"
        if settings.initial_size is None and len(peers) < len(discovery.addresses):
            return None, "other settings: two addresses in `cluster` lead to the same node"
        if settings.initial_size is not None and len(peers) != settings.initial_size:
            return None, f"{settings.initial_size} new nodes; {len(peers)} were found"
        if len({peer.machine_name for peer in peers.values()}) < len(peers):
            names = ", ".join(f"{p.machine_name!r} at {p.address}" for p in peers.values())
            return (
                None,
                f"unique machine names: two nodes have the same `name` or certificate: {names}",
            )
        ids = sorted(peer.node_id for peer in peers.values())
        if settings.initial_peers is not None and ids != [*settings.initial_peers]:
            return None, "nodes with the ids and addresses in Config.initial_peers"
        # An answer has only a fingerprint. The store id arrives in a question of that node.
        hidden = [peer.address for peer in peers.values() if peer.store_id == store_of(peer)]
        if hidden:
            return None, f"a call of {', '.join(hidden)}; perhaps their lists of nodes differ"
        common = self._state.identity.cluster_id + self._first_state
        return first_membership(common, with_ids(peers.values(), settings.initial_peers)), ""

    def _missing_answers(self, silent: list[str]) -> str:
        """Name the addresses without an answer, and the rejections among them."""
        rejections = dict.fromkeys(filter(None, map(self.discovery.rejections.get, silent)))
        names = ", ".join(silent or self._settings.addresses)
        return "; ".join([f"an answer of {names}", *rejections])

    def _is_ambiguous(self, members: list[DiscoveryAnswer]) -> bool:
        """Return True if a new node finds two clusters that are not related by a recovery."""
        uids = {a.membership.cluster_uid: a.node.address for a in _without_predecessors(members)}
        if len(uids) > 1:
            self._wait_for(
                "an operator: there are two clusters with this name, at "
                f"{' and '.join(sorted(uids.values()))}. Stop the nodes of one of them",
                needs_operator=True,
            )
        return len(uids) > 1

    def _wait_for_leader(
        self, membership: Membership, answers: Mapping[str, DiscoveryAnswer], own_id: int
    ) -> None:
        """Record why the cluster has no leader. `own_id` is 0 if this node is new."""
        voters = [
            membership.peers[i] for i in membership.conf_state.voters if i in membership.peers
        ]
        stores = {store_of(a.node) for a in answers.values() if not a.is_new}
        present = {a.node.node_id for a in answers.values() if store_of(a.node) in stores} | {
            own_id
        }
        # The voters whose disks are lost. An answer that a node is new is not sufficient for this:
        # it can be from just before the creation of the cluster. The store must differ, too.
        empty = [
            peer.address
            for peer in voters
            if peer.address in answers
            and answers[peer.address].is_new
            and store_of(answers[peer.address].node) != store_of(peer)
            and peer.node_id not in present
        ]
        silent = [
            p.address for p in voters if p.node_id not in present and p.address not in answers
        ]
        needed = len(voters) // 2 + 1
        if self._rivals.has_rival():
            self._wait_for(
                "an operator: it does not lead because of another cluster with the same name. Stop "
                "the nodes of the wrong cluster, and run `raftify-cli set-aside DATA_DIR` there",
                needs_operator=True,
            )
        elif voters and len(voters) - len(empty) < needed:
            self._wait_for(
                f"a majority that is lost: the disks of {', '.join(empty)} are empty, and {needed} "
                f"of {len(voters)} voters are needed. If the original disks cannot be attached "
                "again (a backup is not sufficient), stop all nodes and run `raftify-cli recover "
                "DATA_DIR` on the one with the newest data",
                needs_operator=True,
            )
        elif self._state.is_only_voter and (callers := self.discovery.silent_callers()):
            self._wait_for(f"an answer of {', '.join(callers)}, which called for another cluster")
        elif silent:
            reason = f"a leader, and for {self._missing_answers(silent)}"
            self._wait_for(reason, is_for_leader=True)
        else:
            self._wait_for("a leader", is_for_leader=True)

    def _wait_for(
        self, reason: str, *, needs_operator: bool = False, is_for_leader: bool = False
    ) -> None:
        """Set what this node waits for, and log it if it takes longer than `_LOG_DELAY`.

        It is a warning if it takes longer than `_LOG_INTERVAL`, or if waiting does not help.
        """
        state, now = self._state, asyncio.get_running_loop().time()
        if reason != state.start.waiting_for:
            state.start.waiting_for = reason
            state.start.is_waiting_for_leader = is_for_leader
            self._log_at = now + _LOG_DELAY
            self._wait_level = logging.WARNING if needs_operator else logging.INFO
        if reason and now >= self._log_at:
            self._log_at = now + _LOG_INTERVAL
            # These texts change often, so they are no part of `reason`.
            details = "".join(f"; {text}" for text in self.discovery.failures.values())
            self._logger.log(self._wait_level, "%s waits for %s%s", state.label, reason, details)
            self._wait_level = logging.WARNING

    # -- actions ----------------------------------------------------------------------------

    def _start(self, work: Coroutine[None, None, None], purpose: str) -> None:
        self._task = asyncio.create_task(work)
        self._context.background.add(self._task, purpose)

    def _is_assigned(self, node_id: int, cluster_uid: str) -> bool:
        return (self._state.node_id, self._state.cluster_uid) == (node_id, cluster_uid)

    async def _assign_id(
        self,
        node_id: int,
        cluster_uid: str,
        first_log: Snapshot | None = None,
        *,
        creates: bool = False,
    ) -> None:
        """Use the id that this new node has in cluster `cluster_uid`, and store it.

        Args:
            first_log: see `ReadyLoop.plan_log`.
            creates: start the log now, and campaign. If a node has `InitialRole.LEADER`, only that
                node campaigns immediately.
        """
        state, context = self._state, self._context
        identity = replace(state.identity, node_id=node_id)

        def assign(
            raw: RawNode, future: asyncio.Future[asyncio.Future[None]], _deadline: float
        ) -> None:
            if not self.discovery.is_new():
                raise ConfChangeRejected("another node has started the log of this node")
            raw.assign_id(node_id)
            state.identity = identity
            # From now on, this node accepts messages of this cluster only.
            state.start.bind_to(cluster_uid)
            context.queue.drop_messages()
            # The storage thread executes this before it writes a log or a vote.
            future.set_result(
                context.executors.storage.run(context.storage.initialize, identity, Membership())
            )
            self._ready_loop.plan_log(first_log)
            if creates and first_log is not None:
                static = (self._settings.initial_peers or Peers()).values()
                chosen = [p.node_id for p in static if p.initial_role is InitialRole.LEADER]
                self._ready_loop.bootstrap(raw, first_log, campaign=not chosen or node_id in chosen)

        writing = await context.loop_executor.submit(assign, self._timeout, leader_only=False)
        try:
            await writing
        except StorageError as error:
            self._on_failed(error)
            raise

    async def _adopt(self, membership: Membership, own: Peer, *, creates: bool = False) -> None:
        """Become the member `own` of a cluster that is created with this node's store.

        All members start with the same log if they have the first membership. After a change of
        the membership, only the leader can send the log.
        """
        self._state.start.expects_proof = True
        # The first log must have the real store ids. Most answers have only their fingerprints.
        is_first = membership.index == BOOTSTRAP_INDEX and own.store_id != store_of(own)
        first_log = bootstrap_state(membership).snapshot if is_first else None
        await self._assign_id(own.node_id, membership.cluster_uid, first_log, creates=creates)
        self._context.addresses.add_peers(membership.peers)
        self._own_membership.contact_members(*membership.peers)
        self._logger.info(
            "%s is node %d of cluster %s",
            self._state.address,
            own.node_id,
            membership.cluster_uid,
        )

    async def _join(self, leader: DiscoveryAnswer) -> None:
        """Ask the leader to add this node as a learner. `JoiningMembers` completes the join."""
        state = self._state
        is_new = self.discovery.is_new()
        if is_new:
            state.start.bind_to(leader.membership.cluster_uid)
        remote = self._context.transport.connect(leader.leader_address)
        try:
            if is_new and not self._has_fixed_id:
                ticket = await remote.request_id(
                    state.address, state.identity.store_id, timeout=self._timeout
                )
                state.start.expects_proof = True
                await self._assign_id(ticket.reserved_id, ticket.cluster_uid)
            await ask_to_join(
                self._context,
                remote.change_config,
                leader.membership.peers,
                wait_for_vote=False,
                timeout=self._timeout,
            )
        except JoinRejected as error:
            # Do not stop at once: the old id of a machine that has just lost its disk counts as
            # active for an election timeout.
            self._fail_if_repeated(error, after=_NAME_CONFLICT_TIMEOUT)
        except RaftifyError as error:
            self._wait_for(f"the leader {leader.leader_address} to add this node: {error}")
        else:
            self._conflict_since = None
            self._logger.info("joined cluster %s as node %d", state.cluster_uid, state.node_id)
        finally:
            self._join_at = asyncio.get_running_loop().time() + _JOIN_INTERVAL
            await remote.close()

    def _fail_if_repeated(self, error: RaftifyError, *, after: float) -> None:
        """Stop the node if it has been rejected for `after` seconds and two election timeouts.

        A leader needs an election timeout to find out that a member is lost, or to step down.
        """
        now = asyncio.get_running_loop().time()
        after += 2 * self._context.config.election_timeout
        if self._conflict_since is None:
            self._conflict_since = now
        if now - self._conflict_since >= after:
            self._on_failed(error)
        self._wait_for(f"the cluster to accept it: {error}", needs_operator=True)


def _without_predecessors(members: list[DiscoveryAnswer]) -> list[DiscoveryAnswer]:
    """Return the answers without those of clusters that were recovered as another one."""
    old = {uid for a in members for uid in a.membership.predecessor_uids}
    return [answer for answer in members if answer.membership.cluster_uid not in old]


# -- the first membership -----------------------------------------------------------------


def first_membership(cluster_id: str, members: Iterable[Peer]) -> Membership:
    """Return the first membership of a cluster. Its UID is a hash of the arguments.

    The nodes that create a cluster have no leader yet, but must all start with the same log. So
    each node computes the first membership itself. The UID distinguishes clusters with the same
    name: two nodes that have found different members get different UIDs, and reject each other's
    messages.

    Example: the machines "b", "c" and "a" find each other, in any order. `with_ids` gives them the
    ids 2, 3 and 1 on each node: in the order of the names, with learners last, unless
    `Config.initial_peers` sets the ids. Then `first_membership` returns the same UID on each. If
    they lose all disks and start again, the new random ids of their data directories (store ids)
    lead to another UID.

    The random store ids of `members` make the UID unique, and the hash does not reveal them. With
    store ids, the UID also depends on the feature level of this release. So nodes whose releases
    would write different first logs do not create a cluster together.

    `initialize` knows no store ids. Its UID is the same in all releases, so that a program can
    repeat the call after an upgrade.
    """
    peers = {peer.node_id: peer for peer in sorted(members, key=lambda peer: peer.node_id)}
    is_random = any(peer.store_id for peer in peers.values())
    fields = [
        cluster_id,
        MAX_FEATURE_LEVEL if is_random else None,
        *(
            (i, p.address, p.peer_address, p.name, p.store_id, p.initial_role, p.metadata.hex())
            for i, p in peers.items()
        ),
    ]
    cluster_uid = sha256(json.dumps(fields).encode()).hexdigest()[:32]
    membership = Membership.of(peers, index=BOOTSTRAP_INDEX, cluster_uid=cluster_uid)
    return replace(membership, random_uid=cluster_uid if is_random else "")


def with_ids(nodes: Iterable[Peer], initial_peers: Peers | None) -> list[Peer]:
    """Return the members that the new `nodes` become.

    Without `initial_peers`, the ids are 1, 2 and so on, in the order of the machine names.
    Learners are last, because the first node creates the cluster.
    """
    if initial_peers is None:
        ordered = sorted(nodes, key=lambda peer: (peer.machine_name, peer.store_id))
        ordered.sort(key=lambda peer: peer.initial_role is InitialRole.LEARNER)
        return [replace(peer, node_id=i) for i, peer in enumerate(ordered, start=1)]
    found = {peer.node_id: peer for peer in nodes}
    return [
        replace(p, store_id=found[i].store_id, name=found[i].name or p.name)
        for i, p in initial_peers.items()
    ]


def check_initial_member(node_id: int, address: str, peers: Peers, name: str) -> None:
    """Raise ConfigError unless `peers` contains a voter, and this node at its address.

    `name` names the argument in error messages.
    """
    if all(p.initial_role is InitialRole.LEARNER for p in peers.values()):
        raise ConfigError(f"{name} contains only learners: a cluster needs a voter")
    own = peers.get(node_id)
    if own is None:
        raise ConfigError(f"{name} contains {list(peers)}, but not this node, {node_id}")
    if own.address != address:
        raise ConfigError(
            f"the address of this node is {address}, but {name} contains {own.address} for node "
            f"{node_id}: the other nodes could not connect to it"
        )


# -- calls of the program -----------------------------------------------------------------


async def ask_to_join(
    context: NodeContext,
    change_config: Callable[..., Awaitable[Membership]],
    members: Mapping[int, Peer],
    *,
    others: Sequence[Peer] = (),
    wait_for_vote: bool,
    timeout: float,
) -> None:
    """Ask the leader to add this node and `others`. Repeating the request has no effect.

    The leader adds them as learners, and promotes them when they have caught up. A node with
    `learner=True` remains a learner.

    `Raft.open` and `Raft.join_cluster` use this function, and only the latter waits for the
    promotion. The node must have its id already. The caller finds the leader, and repeats the
    request after an error. The leader's side is in `node/members/changes.py`.

    Args:
        change_config: the method `change_config` of the leader, or of a client that finds it.
        members: the current members. This node needs their addresses to respond to them before it
            has received the membership.
        wait_for_vote: return after the promotion, not after the addition as learners.
    """
    context.addresses.add_peers(members)
    peers = [replace(p, is_joining=not wait_for_vote) for p in (context.state.own_peer(), *others)]
    kind = ConfChangeType.ADD_NODE if wait_for_vote else ConfChangeType.ADD_LEARNER_NODE
    changes = tuple(ConfChangeSingle(kind, peer.node_id) for peer in peers)
    change = ConfChangeV2(changes=changes, context=encode_peers(peers))
    membership = await change_config(change, timeout=timeout)
    # The membership now has the store id of this learner, so each leader can prove it. Before, an
    # operator may have added the node without it, and the leader may need the node for a quorum.
    if context.state.node_id in membership.conf_state.learners:
        context.state.start.expects_proof = True


async def initialize(
    state: NodeState,
    discovery: Discovery,
    peers: Peers,
    bootstrap: Callable[[Snapshot, float], Awaitable[None]],
    *,
    timeout: float,
) -> Membership:
    """Create a cluster of `peers` from this node, which waits for one. See `NodeApi.initialize`.

    A caller names the members, and one waiting voter starts its log with them. The call uses
    neither store ids nor the feature level, so equal members lead to an equal UID. The call
    succeeds without an effect if the node's cluster has this UID, or the same ids and addresses. On
    a node of any other cluster, it is rejected. The UID cannot be random, because several nodes may
    call `initialize` at the same time, and others may be down. So the cluster gets its
    `Membership.random_uid` later, with the first store id that a member adds.

    `bootstrap(snapshot, timeout)` starts this node's log with the snapshot.
    """
    deadline = Deadline(timeout)
    _check_members(state, peers)
    first = first_membership(state.identity.cluster_id, peers.values())

    def may_continue() -> bool:
        # A program can make this call at each start. After a lost disk, its members call first.
        is_running = state.running is RunningState.RUNNING
        return is_running and (bool(state.cluster_uid) or discovery.has_listened())

    what = "the start of the node with `run`, and the end of its listening for another cluster,"
    await state.wait_until(may_continue, timeout=timeout, what=what)
    if not _is_same_cluster(state, peers, first.cluster_uid):
        if discovery.creation_problem:
            raise ConfigError(discovery.creation_problem)
        try:
            await bootstrap(bootstrap_state(first).snapshot, deadline.remaining())
        except ConfChangeRejected:
            # A leader or a concurrent call may have created the same cluster after the check.
            if not _is_same_cluster(state, peers, first.cluster_uid):
                raise
    with write_in_progress():
        await state.wait_until(
            lambda: state.membership.is_member(state.node_id) and state.applied >= BOOTSTRAP_INDEX,
            timeout=deadline.remaining(),
            what="the write of the first membership",
        )
    return state.membership


def _check_members(state: NodeState, peers: Peers) -> None:
    """Raise ConfigError if `peers` cannot form a cluster, or this node is not a voter in it."""
    if not peers:
        raise ConfigError("members is empty: a cluster needs a voter")
    check_initial_member(state.node_id, state.address, peers, "members")
    if state.node_id not in Membership.of(peers, index=BOOTSTRAP_INDEX).conf_state.voters:
        raise ConfigError(
            f"{state.label} is a learner in members, but only a voter can create a cluster: "
            "call `initialize` on one of the voters"
        )


def _is_same_cluster(state: NodeState, peers: Peers, cluster_uid: str) -> bool:
    """Return True if this node already belongs to the cluster of `peers`.

    Raises:
        ConfChangeRejected: this node is a member of another cluster.
        JoinRejected: this node has requested to join another cluster.
    """
    membership = state.membership
    if state.cluster_uid == cluster_uid:
        return True
    if not membership.peers:
        if state.cluster_uid:
            raise JoinRejected(
                f"{state.label} has requested to join another cluster with a ticket, so it "
                "cannot create one"
            )
        return False
    if {i: p.address for i, p in membership.peers.items()} == {
        i: p.address for i, p in peers.items()
    }:
        return True
    raise ConfChangeRejected(
        f"{state.label} is already a member of cluster {sorted(membership.peers)}, and only "
        "a node without a cluster can be initialized: use change_membership. To let a new node 1 "
        "wait for `initialize`, start it on an empty directory with `Config(initial_peers={})`"
    )
