"""NodeParts: creates the parts of a node, and passes the events of each to the others.

A part gets all that it needs in its constructor, so it can use only the parts before it:

    context, clock, leader, transfer, quota
    apply       the state machine            node/apply/parts.py
    snapshots                                node/snapshots/parts.py
    loop        the core and the log         node/loop/parts.py
    cluster     the start, the membership    node/start/parts.py
    health      problems and reports         node/status/parts.py
    reads, waits, api, proposals, peer_handlers

Some events must reach a later part. For example, the applier has applied a batch, and the loop must
resolve its proposals. Each such call in the other direction is a method of `NodeEvents`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import BinaryIO, Final

from raftify.common.config import Config, initial_peers_of
from raftify.common.peers import InitialRole
from raftify.common.tasks import BackgroundTasks
from raftify.common.threads import Executors
from raftify.core.config import RaftConfig
from raftify.core.types import Entry, Message, Snapshot
from raftify.errors import ConfigError, OutcomeUnknown, RaftifyError
from raftify.features.lost_leader import LostLeaderCheck
from raftify.features.quota import StorageQuota
from raftify.features.time import ClusterClock
from raftify.features.waits import NodeWaits
from raftify.node.apply.applier import Failure
from raftify.node.apply.parts import ApplyParts
from raftify.node.calls.from_clients import ClientHandlers
from raftify.node.calls.from_peers import Authenticator, PeerHandlers
from raftify.node.calls.proposals import NodeProposals
from raftify.node.calls.reads import NodeReads
from raftify.node.environment import Environment
from raftify.node.loop.log_writer import WriteBehindLog
from raftify.node.loop.parts import LoopParts
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.periodic import run_ticker, watch_log_directory
from raftify.node.shared.context import NodeContext
from raftify.node.shared.degradation import ClusterHealth
from raftify.node.shared.peers import PeerActivity, PeerAddresses
from raftify.node.shared.queue import ReadyLoopExecutor, ReadyLoopQueue
from raftify.node.shared.state import NodeSetup, NodeState
from raftify.node.snapshots.parts import SnapshotParts
from raftify.node.start.discovery import ClusterSettings
from raftify.node.start.parts import ClusterParts
from raftify.node.status.parts import HealthParts
from raftify.node.status.problems import find_delay
from raftify.state_machine import AbstractStateMachine
from raftify.state_machine.entries import EntryClasses
from raftify.storage.interface import StableStorage
from raftify.transport.interface import NodeApi, Transport
from raftify.transport.latency import Latencies
from raftify.wire.records import CompareStates, LeaderDigest, Release

#: The id in the core until the cluster has given this node an id. The core sends no messages
#: before that.
_ANY_ID: Final = 1
#: Seconds between two calls of `ClusterBootstrap.on_tick`. It has a separate ticker, because
#: its time limits do not depend on `Config.tick_interval`.
_BOOTSTRAP_INTERVAL: Final = 0.1


class NodeParts:
    """Creating the parts starts no task. `on_refused(error)` stops the node."""

    def __init__(
        self,
        *,
        address: str,
        config: Config,
        storage: StableStorage,
        state_machine: AbstractStateMachine,
        transport: Transport,
        random: Random,
        logger: logging.Logger,
        executors: Executors,
        settings: ClusterSettings,
        environment: Environment,
        on_refused: Callable[[RaftifyError], None],
    ) -> None:
        identity = storage.identity()
        if identity is None:
            raise ConfigError("the storage was not initialized")
        events = NodeEvents(self, environment)
        state = NodeState(
            identity,
            _setup_of(address, settings, state_machine),
            storage.membership(),
            find_delay=events.find_delay,
            on_change=environment.on_change,
        )
        # Until something is applied, the first snapshot can still lack its state.
        log = WriteBehindLog(
            storage,
            events.on_snapshot_missing,
            lambda: not (state.applied or state.condition.pause),
        )
        raw = environment.create_raw_node(_raft_config(config, state, storage), log, random)
        queue = ReadyLoopQueue(config.max_pending_requests, config.max_proposal_bytes)
        context = self.context = NodeContext(
            config=config,
            state=state,
            storage=storage,
            raw=raw,
            queue=queue,
            loop_executor=ReadyLoopExecutor(state, raw, queue),
            transport=transport,
            addresses=PeerAddresses(state, transport, initial_peers_of(config)),
            activity=PeerActivity(state, config.election_timeout),
            health=ClusterHealth(),
            executors=executors,
            background=BackgroundTasks(logger),
            latencies=Latencies(),
            logger=logger,
            wall_clock=environment.wall_clock,
        )
        self.clock = ClusterClock(context, environment.new_seed)
        self.leader = LeaderClient(context, events.own_api)
        self.transfer = LeaderTransfer(context)
        self.quota = StorageQuota(context)
        self.apply = ApplyParts(context, state_machine, self.clock, self.transfer, events)
        self.snapshots = SnapshotParts(context, self.apply, self.quota, self.leader, self.transfer)
        self.loop = LoopParts(
            context,
            raw,
            log,
            apply=self.apply,
            quota=self.quota,
            clock=self.clock,
            on_results=events.on_results,
            on_probe=events.on_probe,
            offer_snapshot=self.snapshots.copies.take,
        )
        self.cluster = ClusterParts(
            context,
            settings,
            random,
            loop=self.loop,
            exchange=self.apply.exchange,
            quota=self.quota,
            leader=self.leader,
            transfer=self.transfer,
            on_refused=on_refused,
        )
        self.health = HealthParts(
            context,
            apply=self.apply,
            loop=self.loop,
            snapshots=self.snapshots,
            quota=self.quota,
            clock=self.clock,
            leader=self.leader,
            transfer=self.transfer,
            cpu_clock=environment.cpu_clock,
        )
        self.reads = NodeReads(context, self.apply, self.leader, events.own_read_index)
        self.waits = NodeWaits(context, self.apply.reads)
        self.api = self._create_api()
        self.proposals = NodeProposals(context, self.leader, self.api, environment.new_caller_id())
        self.peer_handlers = self._create_peer_handlers(on_refused)

    def _create_api(self) -> ClientHandlers:
        return ClientHandlers(
            self.context,
            apply=self.apply,
            loop=self.loop,
            snapshots=self.snapshots,
            cluster=self.cluster,
            health=self.health,
            reads=self.reads,
            waits=self.waits,
            clock=self.clock,
            transfer=self.transfer,
        )

    def _create_peer_handlers(self, on_refused: Callable[[RaftifyError], None]) -> PeerHandlers:
        cluster = self.cluster
        return PeerHandlers(
            self.context,
            api=self.api,
            leader=self.leader,
            authenticator=Authenticator(self.context, cluster.discovery.has_leader),
            removal=cluster.removal,
            broadcaster=self.loop.broadcaster,
            snapshots=self.snapshots.manager,
            own_membership=cluster.own_membership,
            discovery=cluster.discovery,
            readiness=self.health.readiness,
            mixed_releases=self.apply.mixed_releases,
            on_rejected=on_refused,
        )

    def coroutines(self) -> dict[str, Coroutine[object, object, None]]:
        """Return the coroutines that run as long as the node, by the name of their task."""
        context = self.context
        interval = context.config.tick_interval
        coroutines: dict[str, Coroutine[object, object, None]] = {
            "core": self.loop.ready_loop.run(),
            "storage": self.loop.writer.run(),
            "applier": self.apply.applier.run(),
            "snapshots": self.snapshots.manager.run(),
            "lost-leader": LostLeaderCheck(context).run(),
            "ticker": run_ticker(interval, self._calls_of_a_tick(), self.health.probes.on_delay),
            "bootstrap": run_ticker(_BOOTSTRAP_INTERVAL, (self.cluster.bootstrap.on_tick,)),
            **self.waits.coroutines(),
        }
        if self.quota.is_enabled:
            coroutines["quota"] = self.quota.run(self.transfer)
        if (check := context.storage.directory_check()) is not None:
            coroutines["directory-check"] = watch_log_directory(
                context, check, self.snapshots.manager.replace_corrupted
            )
        return coroutines

    def _calls_of_a_tick(self) -> Sequence[Callable[[], None]]:
        return (
            self.context.queue.put_tick,
            self.apply.applier.on_tick,
            self.apply.failed_entries.on_tick,
            self.snapshots.manager.on_tick,
            self.snapshots.at_stop.on_tick,
            self.cluster.own_membership.on_tick,
            self.cluster.joining.on_tick,
            self.clock.on_tick,
            self.waits.on_tick,
            self.reads.on_tick,
            self.apply.releases.on_tick,
            self.snapshots.copies.on_tick,
            self.apply.hand_over.on_tick,
            self.apply.mixed_releases.on_tick,
            self.apply.notes.on_tick,
            self.apply.digests.on_tick,
            self.health.probes.on_tick,
            self.transfer.on_tick,
            self.health.automatic_transfer.on_tick,
            self.health.monitor.on_tick,
            self.context.latencies.on_tick,
            self.health.timeline.on_tick,
        )


class NodeEvents:
    """The calls from a part to later ones. No constructor makes them. See `ApplierEvents`."""

    def __init__(self, parts: NodeParts, environment: Environment) -> None:
        self._parts = parts
        self._environment = environment

    # -- from the applier -------------------------------------------------------------------

    def on_applied(self, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        parts = self._parts
        state = parts.context.state
        self._environment.on_applied(entries, results)
        parts.apply.notes.on_applied()
        self._on_state_changed()
        parts.loop.requests.on_applied(entries, results)
        if state.is_leader:
            parts.loop.broadcaster.on_applied()
            if state.condition.approvals.must_resume(state.conf_applied_index):
                parts.context.queue.wake()  # for `FailedEntries.decide`
        parts.snapshots.manager.on_applied(entries)
        state.notify()

    def on_restored(self, snapshot: Snapshot) -> None:
        parts = self._parts
        state = parts.context.state
        self._environment.on_restored(snapshot)
        # The snapshot can have ended a failure, and so raised the limit of the applier.
        parts.context.queue.wake()
        problem = (
            f"{state.label} lost leadership, and has received a snapshot instead of the entry; it "
            "may have taken effect"
        )
        parts.loop.requests.proposals.fail_up_to(state.applied, partial(OutcomeUnknown, problem))
        self._on_state_changed()
        parts.apply.digests.on_restored()
        state.notify()

    def _on_state_changed(self) -> None:
        parts = self._parts
        parts.clock.on_applied(parts.apply.runner.stamps.last)
        parts.waits.on_changed()

    def on_failed(self, failure: Failure) -> None:
        self._parts.apply.failed_entries.on_failed(failure)

    async def on_command(self, index: int, command: CompareStates | LeaderDigest) -> None:
        await self._parts.apply.digests.apply(index, command)

    async def before_undo(self, index: int, seconds: float) -> None:
        if await self._parts.apply.hand_over.before_undo(index, seconds):
            self._parts.loop.requests.release_calls()

    async def open_stop_snapshot(self) -> tuple[int, BinaryIO] | None:
        return await self._parts.snapshots.at_stop.open()

    async def save_first_state(self, first: Snapshot) -> None:
        await self._parts.snapshots.manager.save_first_state(first)

    # -- from the core and its loop ---------------------------------------------------------

    def on_snapshot_missing(self, index: int, _to: int) -> None:
        # A learner gets no snapshot whose configuration does not contain it. So the snapshot
        # must be at least as new as the membership that contains the follower.
        membership = self._parts.context.state.membership
        self._parts.snapshots.manager.request_for_follower(max(index, membership.index))

    def on_probe(self, message: Message) -> None:
        self._parts.health.probes.receive(message)

    def on_results(self, caller: bytes, first_number: int, results: Sequence[bytes]) -> None:
        self._parts.proposals.on_results(caller, first_number, results)

    # -- from the calls of the program and of clients ---------------------------------------

    def own_api(self) -> NodeApi:
        return self._parts.api

    async def own_read_index(self, timeout: float) -> int:
        return await self._parts.api.read_index(timeout=timeout)

    def find_delay(self) -> str:
        apply = self._parts.apply
        return find_delay(self._parts.context.state, apply.runner, apply.applier)


def _setup_of(address: str, settings: ClusterSettings, machine: AbstractStateMachine) -> NodeSetup:
    classes = None if machine.entry_type is None else EntryClasses(machine.entry_type)
    return NodeSetup(
        address=address,
        name=settings.name,
        peer_address=settings.peer_address,
        initial_role=InitialRole.LEARNER if settings.is_learner else InitialRole.VOTER,
        state_machine=machine,
        entry_classes=classes,
        release=Release(machine.machine_version, classes.schemas if classes else b""),
    )


def _raft_config(config: Config, state: NodeState, storage: StableStorage) -> RaftConfig:
    given = config.raft_config
    shortest, _ = given.election_tick_range()
    return replace(
        given,
        # The ranks of the core order rival candidates, so a narrow range splits few votes.
        max_election_tick=given.max_election_tick or shortest + max(2, shortest // 5),
        id=state.node_id or _ANY_ID,
        applied=storage.latest_snapshot().metadata.index,
        skip_bcast_commit=True,  # see `CommitBroadcaster`
    )
