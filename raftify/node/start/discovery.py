"""Discovery: asks other nodes which cluster they belong to, and answers the same question.

Raft messages travel only inside a cluster. A node also needs to find its cluster, and to notice a
second one with the same name. So it sends *questions*, once a second, and more often just after the
start of a new node. An answer says whether the other node is *new* (no log, no term, no vote), and
has its leader and its membership. This module keeps the latest answer of each address for 10 s.
`ClusterBootstrap` and `SplitBrainCheck` make the decisions.

- A node without a leader asks the addresses in its settings, and the members that it knows.
- The leader asks the same addresses, except those of active members. A follower that has a leader
  asks none of them.
- Each node asks its *callers*: nodes that have contacted it in the last 10 s with the UID of
  another cluster, or with any UID while this node is new. A node with data also asks the other
  members of such a cluster.

So a healthy cluster whose settings list only the addresses in its membership has no questions. With
`initial_size`, DNS names in the settings are replaced by their addresses.

Example: node a has lost its disk, and lists only its own address. The leader b misses a, and asks
its address. So a records b as a caller, asks b in return, and learns of its cluster. Members call
an absent peer several times a second. So a node *listens* for a short time after its start, before
it creates a cluster or leads one alone (`has_listened`).

The store ids of the data directories are secret, but the nodes that create a cluster must exchange
them. So a new node puts its store id into its questions, only to the addresses in its settings.

Invariants:

- An answer has fingerprints (hashes) instead of store ids. The exception is a question with a store
  id of the first membership, while that membership is current: its sender needs the same first log.
- Any program can ask. So a question can only add a caller, or a store id that counts when an answer
  has its fingerprint. The numbers of both are limited. A caller can delay the creation of a
  cluster.
- At most one question to an address runs at a time. The age of an answer counts from its question.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final, NamedTuple

from raftify.core.types import INVALID_ID, INVALID_INDEX, HardState
from raftify.errors import (
    ConfigError,
    PeerRejected,
    PermissionDenied,
    RaftifyError,
)
from raftify.node.shared.context import NodeContext
from raftify.settings.config import is_loopback
from raftify.settings.peers import (
    Address,
    DiscoveryAnswer,
    Peer,
    Peers,
    fingerprint,
    reachable_address,
)
from raftify.settings.tls import MACHINE_NAME
from raftify.storage.log_state import BOOTSTRAP_INDEX, RECOVERY_TERM_STEP
from raftify.storage.memory import MemStorage
from raftify.transport.handshake import is_same_secret
from raftify.transport.interface import RemoteNode
from raftify.transport.outgoing.peer_stream import MAX_CALL_DELAY

#: Seconds between two questions to the same address.
_INTERVAL: Final = 1.0
#: Seconds between the first rounds of questions of a new node, and the number of these rounds.
_FAST_INTERVAL: Final = 0.05
_FAST_ROUNDS: Final = 50
#: The range of `Discovery.listen_seconds`. The lower end allows for the delay between two calls of
#: a member, and for the same time to connect.
_MIN_LISTEN: Final = 2 * MAX_CALL_DELAY
MAX_LISTEN: Final = 3.0
#: Seconds after which TCP repeats a request for a connection that got no response (RFC 6298).
_TCP_RETRY: Final = 1.0
#: Number of rounds between two DNS queries of a leader.
_DNS_ROUNDS: Final = 30
#: The key of the task for the DNS query in `Discovery._asking`, whose other keys are addresses.
_DNS: Final = "the name server"
#: Seconds that an answer may take.
_TIMEOUT: Final = 2.0
#: Seconds after which answers and callers are forgotten.
_EXPIRY: Final = 10.0
#: Seconds for which the questions to an address share a connection. It is then replaced, because a
#: host name can move to another machine.
_CONNECTION_SECONDS: Final = 30.0
#: Maximum number of callers of other clusters that this node asks in return.
_MAX_CALLERS: Final = 16
#: Maximum number of addresses that this node asks because answers named them.
_MAX_NAMED: Final = 16
#: Limits for the store ids that a new node keeps from the questions of other new nodes.
_MAX_STORE_IDS: Final = 256
_MAX_STORE_ID_LENGTH: Final = 64


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """How a node finds or creates its cluster; see `Raft.open`.

    Attributes:
        addresses: `host:port` of nodes that may belong to the cluster.
        initial_size: number of nodes that create the cluster, if the addresses are DNS names that
            can have several or missing records. None: each address is one node.
        name: name of this machine; empty for its address.
        peer_address: see `Peer.peer_address`.
        can_create: create a cluster if all nodes are new.
        is_learner: join without a vote, and never create a cluster.
        was_member: the data directory has the log of an earlier member. The node then creates no
            cluster.
        directory_problem: why no cluster may begin in the data directory; empty if one may. The
            node stops with this text instead of creating a cluster.
        initial_peers: the ids, roles and metadata of these nodes (`Config.initial_peers`). None:
            they get ids in the order of their names.
    """

    addresses: tuple[str, ...] = ()
    initial_size: int | None = None
    name: str = ""
    can_create: bool = False
    was_member: bool = False
    initial_peers: Peers | None = None
    peer_address: str = ""
    is_learner: bool = False
    directory_problem: str = ""


class _Received(NamedTuple):
    answer: DiscoveryAnswer
    #: Time of the question.
    asked_at: float


@dataclass(slots=True)
class _Connections:
    """The connections to one address. A TLS handshake for each question overloads a slow machine.

    Attributes:
        close_at: the time of the event loop from which they are replaced.
        remotes: by the machine name that the certificate must have, this node's id, and its cluster
            UID. A connection keeps the id and the UID with which it was created.
    """

    close_at: float
    remotes: dict[tuple[str, int, str], RemoteNode] = field(default_factory=dict)


class Discovery:
    """Keeps the latest answer of each address, and answers the questions of other nodes."""

    def __init__(self, context: NodeContext, settings: ClusterSettings, random: Random) -> None:
        self._state = context.state
        self._raw = context.raw
        self.has_leader = context.has_leader
        #: Why the data directory or the state machine forbids this node to create a cluster, or "".
        self.creation_problem = settings.directory_problem
        self._context = context
        self._settings = settings
        tls = context.config.tls
        self._has_certified_names = tls is not None and bool(tls.node_name)
        #: Identifies this process in answers, because it can be reached at several addresses.
        self.process_id = f"{random.getrandbits(64):016x}"
        #: Seconds for which this node listens. Slow links need more, and have a longer timeout.
        self.listen_seconds = min(max(context.config.election_timeout / 2, _MIN_LISTEN), MAX_LISTEN)
        self._is_durable = not isinstance(context.storage, MemStorage)
        #: The time of the event loop at the first tick.
        self._started_at: float | None = None
        self._next_round = 0.0
        self._rounds = 0
        #: The addresses at which a question has ended, as long as this node asks them.
        self._asked: set[str] = set()
        self._received: dict[str, _Received] = {}
        #: By address: why it has rejected the last question, for example because its cluster has
        #: another name, or why its DNS query has failed.
        self.rejections: dict[str, str] = {}
        #: By listed address: why the last question has not reached it.
        self.failures: dict[str, str] = {}
        #: By address: when a node of another cluster has last called this node, in the last
        #: `_EXPIRY` seconds.
        self.callers: dict[str, float] = {}
        #: The store ids of new nodes, by fingerprint.
        self._store_ids: dict[str, str] = {}
        #: The running questions, by address.
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._connections: dict[str, _Connections] = {}
        #: The configured addresses. DNS names are replaced by their addresses if `initial_size` is
        #: set.
        self.addresses: tuple[str, ...] = settings.addresses
        #: This cluster yields to a predecessor that still works. `SplitBrainCheck` sets it.
        self.is_yielding = False

    def on_first_state(self, problem: str) -> None:
        """Record why the state machine's state may begin no cluster, or ""."""
        self.creation_problem = self._settings.directory_problem or problem

    # -- answers ----------------------------------------------------------------------------

    def answer(self, caller_address: str, cluster_uid: str, store_id: str) -> DiscoveryAnswer:
        """Return this node's answer, without its plan; see `ClusterBootstrap.answer`."""
        state = self._state
        if caller_address:
            self.record_caller(caller_address, cluster_uid)
        if 0 < len(store_id) <= _MAX_STORE_ID_LENGTH and self.is_new():
            self._store_ids[fingerprint(store_id)] = store_id
            if len(self._store_ids) > _MAX_STORE_IDS:
                del self._store_ids[next(iter(self._store_ids))]
        node, membership = self._state.own_peer(), state.membership
        # All nodes that create a cluster must store the same first membership, with its store ids.
        # A caller that knows one of these store ids is such a node.
        needs_first_log = membership.index == BOOTSTRAP_INDEX and any(
            is_same_secret(store_id, peer.store_id) for peer in membership.peers.values()
        )
        if not needs_first_log:
            membership = membership.redacted(fingerprints=True)
            node = replace(node, store_id=fingerprint(node.store_id))
        return DiscoveryAnswer(
            process_id=self.process_id,
            node=node,
            is_new=self.is_new(),
            # A learner keeps the id of a dead leader, because it never campaigns.
            leader_id=state.leader_id if self.has_leader() else INVALID_ID,
            leader_address=state.leader_address,
            membership=membership,
            is_yielding=self.is_unused() or self.is_yielding,
        )

    def has_this_machine(self, answer: DiscoveryAnswer) -> bool:
        """Return True if the cluster in `answer` has a member with this name or this address."""
        own, peers = self._state.own_peer(), answer.membership.peers.values()
        return any(p.machine_name == own.machine_name or p.address == own.address for p in peers)

    def with_store_id(self, node: Peer) -> Peer:
        """Replace the fingerprint in an answer by the store id, if that node has sent it.

        Any program can ask, so answers contain no store ids. A new node sends its own one in its
        questions, and only to the addresses in its settings.
        """
        own = self._state.identity.store_id
        known = {**self._store_ids, fingerprint(own): own}
        return replace(node, store_id=known.get(node.store_id, node.store_id))

    def is_new(self) -> bool:
        """Return True if this node has no log, no term and no vote.

        A node without addresses in its settings is not new either once it joins with a ticket.
        """
        raw = self._raw
        return (
            raw.last_index == INVALID_INDEX
            and HardState(raw.term, raw.vote, 0) == HardState()
            and (bool(self._settings.addresses) or not self._state.start.joining_cluster_uid)
        )

    def is_unused(self) -> bool:
        """Return True if this node's cluster was recovered or restored, and has had no leader yet.

        A recovery raises the node's term far above that of its last entry. The first leader then
        appends an entry of its term.
        """
        raw = self._raw
        is_recovered = bool(self._state.membership.predecessor_uids)
        return is_recovered and raw.term >= raw.last_term + RECOVERY_TERM_STEP

    def may_change_id(self) -> bool:
        """Return True if this node is new, and takes its id from the cluster that it finds."""
        settings = self._settings
        return self.is_new() and bool(settings.addresses) and settings.initial_peers is None

    def is_searching(self) -> bool:
        """Return True if this new node looks for its cluster. It accepts no Raft messages then."""
        state = self._state
        has_cluster = bool(state.cluster_uid) and state.node_id != INVALID_ID
        return self.is_new() and bool(self._settings.addresses) and not has_cluster

    def record_caller(self, address: str, cluster_uid: str) -> None:
        """Ask the node at `address` too, if it calls this node and belongs to another cluster.

        Any program can make the call, so it has only one more effect: `ClusterBootstrap` delays the
        creation of a cluster. A new node also records the callers of the cluster that it tries to
        join, because it must not create another one.
        """
        if not cluster_uid or (cluster_uid == self._state.cluster_uid and not self.is_new()):
            return
        try:
            address = reachable_address("address", address)
        except ConfigError:
            return
        if address == self._state.address:
            return  # this node does not ask itself, so `has_listened` would wait for it
        if address not in self.callers:
            self._next_round = 0.0  # ask it at the next tick
        if address in self.callers or len(self.callers) < _MAX_CALLERS:
            self.callers[address] = asyncio.get_running_loop().time()

    # -- questions --------------------------------------------------------------------------

    def answers(self, *, max_age: float = _EXPIRY) -> dict[str, DiscoveryAnswer]:
        """Return the latest answer of each address, if it is at most `max_age` seconds old."""
        oldest = asyncio.get_running_loop().time() - max_age
        return {a: found.answer for a, found in self._received.items() if found.asked_at >= oldest}

    def is_listed(self, address: str) -> bool:
        """Return True if the settings or the membership contain `address`.

        Answers from other addresses deserve less trust: any program can make this node ask its
        address, and can answer anything there.
        """
        members = self._state.membership.peers.values()
        return address in self.addresses or any(peer.address == address for peer in members)

    def has_listened(self, *, extra_seconds: float = 0.0) -> bool:
        """Return True if the members of another cluster have had the time to call and to answer.

        This cannot help while they are down, or while they have an old address of this node. A node
        with `MemStorage` does not listen: it promises no durability, and tests should start fast.
        """
        if self._started_at is None or self.silent_callers():
            return False
        seconds = self.listen_seconds
        # A node that needs no answer of another node has no other protection. If its address has
        # just appeared, as in a new container, the members' last requests were lost.
        is_alone = self._state.is_only_voter or len(self.addresses) <= 1
        if is_alone and not is_loopback(Address(self._state.address).host):
            seconds += _TCP_RETRY
        if not self._is_durable:
            seconds = 0.0
        return asyncio.get_running_loop().time() - self._started_at >= seconds + extra_seconds

    def silent_callers(self) -> list[str]:
        """Return the callers of other clusters that have not answered a question."""
        return [address for address in self.callers if address not in self._received]

    def has_asked_all(self) -> bool:
        """Return True if each address has answered a question, or has failed to do so."""
        return self._asked >= self._addresses_to_ask()

    def on_tick(self, on_answer: Callable[[], None]) -> None:
        """Start a round of questions if it is due. Close old and unused connections.

        Args:
            on_answer: is called when a question has ended, with or without an answer.
        """
        now = asyncio.get_running_loop().time()
        if self._started_at is None:
            self._started_at = now
        if now < self._next_round:
            return
        # New nodes usually start together. They find each other faster with more questions.
        self._rounds += 1
        is_starting = self._rounds <= _FAST_ROUNDS and self.is_new()
        self._next_round = now + (_FAST_INTERVAL if is_starting else _INTERVAL)
        oldest = now - _EXPIRY
        self.callers = {a: at for a, at in self.callers.items() if at >= oldest}
        self._received = {a: r for a, r in self._received.items() if r.asked_at >= oldest}
        # A leader needs the DNS names only to look for other clusters, so it resolves them rarely.
        needs_names = not self.has_leader() or (
            self._state.is_leader and self._rounds % _DNS_ROUNDS == 0
        )
        if self._settings.initial_size is not None and needs_names and _DNS not in self._asking:
            self._start(_DNS, self._resolve())
        wanted = self._addresses_to_ask()
        self._asked &= wanted
        self.failures = {each: text for each, text in self.failures.items() if each in wanted}
        for address in sorted({*wanted, *self._connections} - self._asking.keys()):
            old = self._connections.get(address)
            if old is not None and (address not in wanted or now >= old.close_at):
                for remote in self._connections.pop(address).remotes.values():
                    self._context.background.add(asyncio.create_task(remote.close()))
            if address in wanted:
                self._connections.setdefault(address, _Connections(now + _CONNECTION_SECONDS))
                self._start(address, self._ask(address, now, on_answer))

    def _addresses_to_ask(self) -> set[str]:
        """Return the addresses for this round; the module docstring has the rules."""
        state = self._state
        members = state.membership.peers.values()
        wanted = {*self.callers}
        if state.is_leader or not self.has_leader():
            wanted.update(self.addresses, (peer.address for peer in members))
        if state.is_leader:
            is_inactive = self._context.activity.is_inactive
            active = {i for i in state.membership.peers if not is_inactive(i)}
            wanted -= {peer.address for peer in members if peer.node_id in active}
            # `cluster` can have other names for the addresses of members.
            wanted -= {
                address
                for address, answer in self.answers().items()
                if answer.membership.cluster_uid == state.cluster_uid
                and answer.node.node_id in active
            }
        # Addresses that only answers have named. A new node also asks each node at the address that
        # this node reports for itself, because the membership will contain that address.
        named: list[str] = []
        for address, answer in self.answers().items():
            if self.is_new() and address in self.addresses:
                wanted.add(answer.node.address)
            elif self.is_new():
                named.append(answer.node.address)
            elif answer.membership.cluster_uid not in ("", state.cluster_uid):
                # Count all members of another cluster, not only the ones that call.
                named += (peer.address for peer in answer.membership.peers.values())
        wanted.update(list(dict.fromkeys(named))[:_MAX_NAMED])
        if not self.is_new():
            wanted.discard(state.address)
        return wanted

    def _start(self, key: str, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._asking[key] = task
        task.add_done_callback(lambda _: self._asking.pop(key, None))
        self._context.background.add(task, f"ask {key}")

    async def _resolve(self) -> None:
        """Replace `addresses` by the current addresses of the DNS names in the settings."""
        found: list[str] = []
        for address in self._settings.addresses:
            try:
                found += await self._context.transport.resolve(address)
            except RaftifyError as error:
                self.rejections[address] = str(error)
            else:
                self.rejections.pop(address, None)
        self.addresses = tuple(dict.fromkeys(found))

    async def _ask(self, address: str, now: float, on_answer: Callable[[], None]) -> None:
        try:
            answer = await self._call(address)
            if self._has_certified_names:
                answer = await self._call_machine(address, answer.node.name)
        except (PeerRejected, PermissionDenied) as error:
            if self.is_listed(address):  # any program can cause a question to another address
                self.rejections[address] = str(error)
            self._received.pop(address, None)
            # Use a new connection next time: a certificate may have been replaced by then.
            self._connections[address].close_at = now
        except RaftifyError as error:
            # The node is unreachable. Its last answer remains until it expires.
            if self.is_listed(address):
                self.failures[address] = str(error)
        else:
            self.failures.pop(address, None)
            self.rejections.pop(address, None)
            self._received[address] = _Received(answer, now)
        self._asked.add(address)
        on_answer()

    async def _call(self, address: str, name: str = "") -> DiscoveryAnswer:
        state, is_new = self._state, self.is_new()
        remotes, key = self._connections[address].remotes, (name, state.node_id, state.cluster_uid)
        if key not in remotes:
            remotes[key] = self._context.transport.connect(address, name=name)
        return await remotes[key].discover(
            state.address,
            "" if is_new else state.cluster_uid,
            store_id=state.identity.store_id if is_new and address in self.addresses else "",
            timeout=_TIMEOUT,
        )

    async def _call_machine(self, address: str, name: str) -> DiscoveryAnswer:
        """Ask again, and require the certificate of the machine `name`, which is not blocked.

        gRPC does not show the certificate of a server, so the first answer could have any name.
        """
        if MACHINE_NAME.fullmatch(name) and not self._state.is_blocked(name):
            answer = await self._call(address, name)
            if answer.node.name == name:
                return answer
        raise PeerRejected(
            f"the name {name!r:.60} of the machine at {address} is blocked or invalid"
        )


def store_of(peer: Peer) -> str:
    """Return a value that identifies the store of `peer`. Most answers have no store ids."""
    return fingerprint(peer.store_id)
