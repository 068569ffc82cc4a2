"""EndpointTracker: the addresses, the connections and the leader of a cluster, for one client.

A client starts with a few addresses, the *seeds*. It must find the leader, and find the next leader
after a failure. A machine that is down sends no error, and a slow leader looks the same at first.
So a short silence starts a search, but the tracker ends the pending calls only when another leader
exists.

- **Search.** The tracker sends a *question* (`get_peers`) to each known address, and to each new
  address in the answers. It uses the node that says that it leads. All calls share one search.
- **Silent leader.** If calls are pending and none ends for a moment, the tracker asks the leader.
  While it waits for the answer, it also asks the other members. If the time is over, or one of them
  leads, the leader is *silent*, and a search starts. The pending calls keep waiting for the silent
  leader. New calls first wait for the search.
- **Relay.** If followers reach the leader and the client does not, for example behind a load
  balancer, the client uses a follower as a *relay*, which forwards the calls. From time to time,
  the client tries to reach the leader directly again.

For example, node 1 leads, and loses power during a write. After 0.25 s without the end of a call,
the tracker asks node 1, and then nodes 2 and 3 every 50 ms. Node 2 wins the election and says so.
Node 1 is now silent, and new calls go to node 2. When node 2 has proved its quorum with a read
index, the tracker closes the connection to node 1. The write then fails with an unknown outcome,
long before its timeout. If node 1 had only been slow, and had kept its role, the write would have
succeeded.

The tracker opens connections on demand, and later closes those to former members. It keeps the last
answer of each address, for error messages, and briefly avoids a leader that is stopping. It does
not send or repeat the requests of the user; `LeaderCall` does that. `KnownCluster` decides whether
an answer comes from the cluster of the client.

Invariants:

- The connection to a silent leader is not closed because of its silence alone. Another leader must
  have a quorum.
- The searches have at most two pending questions for each address, so they do not flood a node.
- The known addresses are the seeds, those of the newest known membership, and that of the leader.
- One event loop uses the tracker at a time. The next event loop begins with a new search.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Container, Coroutine, Iterable, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Final, Protocol

from raftify.concurrency.tasks import Deadline, settle
from raftify.core.types import INVALID_ID
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    PeerRejected,
    PeerUnreachable,
    PermissionDenied,
    RaftifyError,
    TransportError,
)
from raftify.errors.effects import without_timeout
from raftify.errors.text import group_addresses, join_by_address
from raftify.settings.config import Config
from raftify.settings.peers import Address, ClusterView, Membership
from raftify.transport.interface import RemoteNode

#: The shortest timeout of a question in a search, in seconds. The timeout is longer if a caller
#: waits longer for a leader.
PROBE_TIMEOUT: Final = 1.0
#: Seconds without the end of a call until the tracker asks the leader. The leader then has the same
#: time for its answer, before it counts as silent.
SILENCE: Final = 0.25
#: When a node has answered, the search ends after these seconds without a further answer.
_ROUND_TIME: Final = 0.05
#: Seconds between two checks for the end of a call, and between two checks for another leader.
_STEP: Final = 0.05
#: Seconds after which a client that uses a relay tries to reach the leader itself.
RELAY_TIME: Final = 10.0
#: Seconds for which a node that reported its shutdown is not used as the leader. The node may claim
#: to be leader until it has stopped, and each request that it rejects has an unknown outcome.
STOPPING_TIME: Final = 1.0
#: Seconds after which a connection to a removed member is closed. Pending requests may finish.
RETIREMENT: Final = 60.0
_NO_ANSWER: Final = "no answer: the machine is down or slow, or a firewall drops the packets"


class EndpointTracker:
    """The addresses and the connections of one client. All calls of the client share them."""

    def __init__(
        self,
        seeds: Sequence[str],
        config: Config,
        connect: Connect,
        source: Random,
        cluster_id: str,
    ) -> None:
        #: The random source of the client, for the delays of its calls.
        self.random = source
        self.seeds = tuple(seeds)
        #: The address of `leader`, or "".
        self.leader_address = ""
        #: The addresses whose latest answer was that they know no leader.
        self.without_leader: set[str] = set()
        #: The connection to the leader or to a relay, or None. `propose` uses it without a lookup.
        self.leader: RemoteNode | None = None
        #: The connection and the address of a silent leader: it did not answer a question, but no
        #: call to it has failed. It may only be slow.
        self.silent: tuple[RemoteNode, str] | None = None
        #: The number of calls that have succeeded at the leader of their time.
        self._successes = 0
        self._config = config
        self._connect = connect
        self.cluster = KnownCluster(cluster_id)
        #: The connections by address. A follower forwards calls only on those in `_relays`.
        self._nodes: dict[str, RemoteNode] = {}
        self._relays: dict[str, RemoteNode] = {}
        #: By address: since when a connection leads to an address that is no longer known.
        self._retired: dict[str, float] = {}
        self._answers: dict[str, _Answer] = {}
        #: The last view of each address, and the time at which it arrived.
        self._views: dict[str, tuple[ClusterView, float]] = {}
        #: By address: when the node reported its shutdown.
        self._stopping: dict[str, float] = {}
        #: The node id that answered at each address. The membership may have another address for
        #: the same node.
        self._node_ids: dict[str, int] = {}
        #: The tasks in progress. A question to a node has its address as the key.
        self._tasks: dict[str, asyncio.Task[object]] = {}
        #: By address: when the pending question was sent.
        self._asked_at: dict[str, float] = {}
        #: By address: the time from which the pending question may have been lost.
        self._overdue_at: dict[str, float] = {}
        #: The seconds that a leader needed for its last answer to a question. `_watch` waits at
        #: least as long before it asks. It halves the value in each `SILENCE` with progress.
        self._leader_delay = 0.0
        self._calls = CallCount()
        #: The latest time of the event loop until which a caller waits for a leader.
        self._deadline = 0.0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._lock = threading.Lock()  # for the change of the event loop
        self.is_closed = False

    # -- the event loop ---------------------------------------------------------------------

    def enter(self) -> float:
        """Begin a call of the client; return the time of the running event loop.

        Raises:
            ConfigError: another event loop, which is still running, uses the client.
            TransportError: the client was closed in another event loop.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._change_loop(loop)
        return loop.time()

    def _change_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Forget everything that belongs to the previous event loop.

        That event loop may have ended without cancelling its tasks, so they never finish.
        """
        self._check_open()  # first, because the loop of a parent process seems to run forever
        with self._lock:
            if self._loop is not None and self._loop.is_running():
                raise ConfigError(
                    "another event loop uses this client, and is still running: create a client "
                    "for each thread and each process"
                )
            self._loop = loop
        self._tasks = {}
        self._calls = CallCount()
        self._deadline = 0.0
        self.leader, self.leader_address, self.silent = None, "", None
        for times in (self._answers, self._views, self._stopping, self._retired, self._overdue_at):
            times.clear()

    # -- addresses and connections ----------------------------------------------------------

    def addresses(self) -> list[str]:
        """Return all known addresses, the presumed leader first."""
        members = (peer.address for peer in self.cluster.membership.peers.values())
        every = (self.leader_address, *self.seeds, *members)
        return list(dict.fromkeys(address for address in every if address))

    def member_addresses(self) -> list[str]:
        """Return the address of each member."""
        members = self.cluster.membership.peers.values()
        return [peer.address for peer in members if _readable(peer.address)]

    def address_of(self, node_id: int) -> str:
        """Return a member's address, or an empty string."""
        return self.cluster.membership.address_of(node_id)

    def address_of_node(self, node: object) -> str:
        """Return the address of a connection, or an empty string if it was closed."""
        connections = (*self._nodes.items(), *self._relays.items())
        return next((address for address, each in connections if each is node), "")

    def node(self, address: str, *, relay: bool = False) -> RemoteNode:
        """Return the connection to `address`. With `relay`, the node forwards calls to the leader.

        Raises:
            TransportError: the client is closed.
        """
        self._check_open()
        self._retired.pop(address, None)
        nodes = self._relays if relay else self._nodes
        node = nodes.get(address)
        if node is None:
            node = self._connect(address, self._config, cluster_id=self.cluster.name)
            node.bind(self.cluster.name, self.cluster.uid, forward=relay)
            nodes[address] = node
        return node

    def _bind_connections(self) -> None:
        """Make all open connections send the present name and unique id of the cluster."""
        for nodes in (self._nodes, self._relays):
            for node in nodes.values():
                node.bind(self.cluster.name, self.cluster.uid, forward=nodes is self._relays)

    def _check_open(self) -> None:
        if self.is_closed:
            raise TransportError("this client is closed: create another one")

    # -- knowledge about the cluster --------------------------------------------------------

    def set_leader(self, address: str) -> bool:
        """Use the node at `address` as the leader; return False if that is not possible.

        The address may be invalid, or the node may be shutting down.
        """
        if not _readable(address) or self._is_stopping(address):
            return False
        self.leader = self.node(address)
        self.leader_address = address
        return True

    def follow(self, address: str) -> bool:
        """Use the leader's address that a node named, unless the client could not reach it.

        A client that uses a relay keeps it. Return False if there is no leader to use now.
        """
        answer = self._answers.get(address)
        if self._uses_relay() or (answer and isinstance(answer.error, PeerUnreachable)):
            return self.leader is not None
        return self.set_leader(address)

    def forget_leader(self, address: str) -> None:
        """Stop using `address` as the leader, unless another call has found the next leader."""
        if self.leader_address == address:
            self.leader_address = ""
            self.leader = None
        if self.silent is not None and self.silent[1] == address:
            self.silent = None

    def mark_silent(self, address: str) -> None:
        """If `address` is the leader, use it only for the calls that find no other leader."""
        leader = self.leader
        if leader is not None and self.leader_address == address:
            self.forget_leader(address)
            self.silent = leader, address

    def _uses_relay(self) -> bool:
        return self.leader is not None and self.leader is self._relays.get(self.leader_address)

    def confirm_leader(self, node: object) -> None:
        """Record that a call to `node` has succeeded. If it is the silent leader, use it again."""
        if node is self.leader:
            self._successes += 1
        if self.leader is None and self.silent is not None and self.silent[0] is node:
            (self.leader, self.leader_address), self.silent = self.silent, None

    def mark_stopping(self, address: str) -> None:
        """Record that the node at `address` is shutting down."""
        self._stopping[address] = asyncio.get_running_loop().time()

    def _is_stopping(self, address: str) -> bool:
        since = self._stopping.get(address)
        if since is None:
            return False
        if asyncio.get_running_loop().time() - since > STOPPING_TIME:
            del self._stopping[address]
            return False
        return True

    def record_answer(self, address: str, answer: RaftifyError | str) -> None:
        """Record the last answer of an address, for error messages and for later searches.

        All calls of the client can show the answer, so it must not concern one request.
        """
        text = answer if isinstance(answer, str) else f"{type(answer).__name__}: {answer}"
        error = None if isinstance(answer, str) else answer
        self._answers[address] = _Answer(asyncio.get_running_loop().time(), text, error)

    def record_failed_request(self, address: str, error: RaftifyError) -> None:
        """Record the error of one request as the last answer of `address`.

        Other calls show only its class, because its text can quote the data of the request. The
        text of a failed connection concerns all calls.
        """
        self.record_answer(address, error)
        if not isinstance(error, PeerUnreachable | PeerRejected):
            self._answers[address] = replace(self._answers[address], text=type(error).__name__)

    def view_since(self, address: str, since: float) -> ClusterView | None:
        """Return the last view of `address` if it arrived after `since`, a time of the loop."""
        view, when = self._views.get(address, (None, since))
        return view if when > since else None

    def describe_answers(self, since: float, own: Container[RaftifyError | None] = ()) -> str:
        """Describe the last answer of each address since `since`, a time of the event loop.

        It omits the addresses that were not asked, or only a moment ago, because nothing is known
        about these machines. `own` has the errors of the caller's request, whose texts it shows.
        """
        now = asyncio.get_running_loop().time()
        texts = {}
        for address in self.addresses():
            answer = self._answers.get(address)
            if answer and (answer.when >= since or self._has_failed_since(address, since)):
                texts[address] = answer.text
                if (error := answer.error) and error in own:
                    texts[address] = f"{type(error).__name__}: {without_timeout(error)}"
            elif address in self._tasks and now - self._asked_at[address] >= SILENCE:
                texts[address] = _NO_ANSWER
        described = "; ".join(f"{where} ({text})" for where, text in group_addresses(texts))
        return described or "the time was too short for an answer"

    def _has_failed_since(self, address: str, since: float) -> bool:
        """Return True if the last answer is an error, from at most a moment before `since`."""
        answer = self._answers.get(address)
        return bool(answer and answer.error and answer.when >= since - PROBE_TIMEOUT)

    def rejection_by_all(self, since: float) -> RaftifyError | None:
        """Return a rejection if every address has rejected this client: retrying is useless."""
        if self.cluster.successor is not None:
            return None  # the next search follows the recovery
        rejection = None
        texts = {}
        for address in self.addresses():
            answer = self._answers.get(address)
            if (
                answer is None
                or answer.when < since
                or not isinstance(answer.error, PeerRejected | PermissionDenied)
            ):
                return None
            rejection = answer.error
            texts[address] = str(rejection)
        if rejection is None:
            return None
        return type(rejection)(join_by_address(texts))._with_reason(rejection._reason)

    # -- search for the leader --------------------------------------------------------------

    def start_task(self, key: str, work: Coroutine[None, None, object]) -> asyncio.Task[object]:
        """Start a task, and keep it in `_tasks` under `key` until it ends."""
        task = self._tasks[key] = asyncio.create_task(work, name=key)
        tasks = self._tasks  # of this event loop
        task.add_done_callback(lambda _: tasks.pop(key, None))
        return task

    async def find_leader(self, timeout: float) -> RemoteNode | None:
        """Search for the leader; return None if none is found within `timeout` seconds.

        Concurrent calls share one search.

        Raises:
            TransportError: the client is closed.
        """
        self._check_open()
        self._wait_for_answers(timeout)
        search = self._tasks.get("search") or self.start_task("search", self._ask_all())
        # The search continues if this caller is cancelled, because other calls may wait for it.
        await asyncio.wait({search}, timeout=timeout)
        if search.done() and not search.cancelled():
            search.result()
        return self.leader

    def _wait_for_answers(self, seconds: float) -> None:
        """Record that a caller can use the answers that arrive in the next `seconds`."""
        self._deadline = max(self._deadline, asyncio.get_running_loop().time() + seconds)

    def _patience(self) -> float:
        """Return the seconds for which an answer is still of use to a caller."""
        return max(self._deadline - asyncio.get_running_loop().time(), PROBE_TIMEOUT)

    def _questions(self, address: str) -> list[asyncio.Task[object]]:
        """Ask `address`, and return its pending questions. There are at most two.

        The first question has a long timeout, so that a slow node can answer it. But a node that
        has restarted never answers it. So a second question with a short timeout follows when the
        first one is overdue. It is not sent earlier, because each question delays all callers of a
        slow node: gRPC needs several iterations of the node's event loop to accept a call.
        """
        now = asyncio.get_running_loop().time()
        if address not in self._tasks:
            seconds = self._patience()
            self._asked_at[address] = now
            self._overdue_at[address] = now + min(seconds / 2, self._config.request_timeout)
            self.start_task(address, self.ask(address, seconds))
        if now < self._overdue_at[address]:
            return [self._tasks[address]]
        if (again := f"again {address}") not in self._tasks:
            self.start_task(again, self.ask(address, PROBE_TIMEOUT))
            self._overdue_at[address] = now + self._config.request_timeout
        return [self._tasks[address], self._tasks[again]]

    def _may_be_unreachable(self, leader: str) -> bool:
        """Return True if a relay may help, and False if the leader is probably only slow.

        The test of a relay sends a call to the leader, which would delay a slow leader further.
        An error other than a timeout shows a broken connection: gRPC answers pings without the
        node's event loop, so the connection to a slow node stays open. A relay is also tried if one
        was tried before, if a fast leader became silent, or if no question to it is pending.
        """
        answer = self._answers.get(leader)
        has_failed = answer and answer.error and not isinstance(answer.error, DeadlineExceeded)
        was_fast = self.silent is not None and self._leader_delay < SILENCE
        return bool(has_failed or self._relays) or was_fast or leader not in self._tasks

    async def _ask_all(self) -> None:
        """Ask all addresses, including those in the answers, until a node says that it leads.

        A follower's answer is not sufficient: it names a dead leader until the next election, and a
        call to a dead machine lasts as long as a connection attempt.

        The search ends without waiting for the nodes that do not answer. Their questions stay
        pending, so a late answer still counts. The next search asks the nodes that have answered
        again, because one of them may have been elected meanwhile.

        If no node says that it leads, try the followers as relays. If no member answers, and no
        node names a leader, change to a recovered cluster, if one has answered. A member without a
        leader prevents that, because its cluster can be in an election, and can have newer data.
        """
        asked: dict[asyncio.Task[object], str] = {}
        waiting: set[asyncio.Task[object]] = set()
        followers: dict[str, str] = {}  # with the address of their leader
        has_answer = False
        may_work = False  # the client's cluster

        def ask_new(addresses: Iterable[str]) -> None:
            for address in addresses:
                if address not in asked.values():
                    waiting.update(questions := self._questions(address))
                    asked.update(dict.fromkeys(questions, address))

        self.cluster.forget_successor()
        ask_new(self.addresses())
        while waiting and (self.leader is None or self._uses_relay()):
            done, waiting = await asyncio.wait(
                waiting,
                timeout=_ROUND_TIME if has_answer else PROBE_TIMEOUT,
                return_when=asyncio.FIRST_COMPLETED,
            )
            if not done:
                break
            # The order of a set differs between runs, and a simulation must be repeatable.
            for question in sorted(done, key=lambda task: task.get_name()):
                if isinstance(view := question.result(), ClusterView):
                    has_answer = True
                    may_work = may_work or bool(view.leader_id or view.membership.cluster_uid)
                    if view.leader_id not in (0, view.node_id):
                        followers[asked[question]] = view.leader_address
                    ask_new((*self.addresses(), *_readable(view.leader_address)))
        await self._close_retired()
        if self.leader is None:
            for address, leader in followers.items():
                if self._may_be_unreachable(leader) and f"relay {address}" not in self._tasks:
                    self.start_task(f"relay {address}", self._try_relay(address))
            if not may_work and self.cluster.follow_successor():
                self._bind_connections()
                self._answers.clear()

    async def ask(self, address: str, timeout: float) -> ClusterView | None:
        """Return the view of the node at `address`, or None if it does not answer.

        The tracker records the answer. If the node leads, and the client has no leader or only a
        relay, the client uses this node. A node of another cluster also gives None.
        """
        asked_at = asyncio.get_running_loop().time()
        try:
            view = await self.node(address).get_peers(timeout=timeout)
        except ConfigError:
            raise  # this client cannot be used here, or has invalid certificates
        except RaftifyError as error:
            latest = self._answers.get(address)
            # Keep a more useful answer. The last question of a call can be too short to find the
            # cause that an earlier error names. And a later question may have got a view meanwhile.
            is_short = timeout < SILENCE and self._has_failed_since(address, asked_at)
            has_answered = latest and not latest.error and latest.when > asked_at
            if not (is_short or has_answered):
                self.without_leader.discard(address)
                self.record_answer(address, error)
            return None
        cluster = self.cluster
        old_name, old_uid = cluster.name, cluster.uid
        if reason := cluster.check_view(view):
            self.without_leader.discard(address)
            self.record_answer(address, PeerRejected(reason))
            self.forget_leader(address)
            return None
        if (cluster.name, cluster.uid) != (old_name, old_uid):
            self._bind_connections()
        cluster.learn_membership(view.membership)
        self._node_ids[address] = view.node_id
        self._views[address] = view, asyncio.get_running_loop().time()
        if view.leader_id:
            self.without_leader.discard(address)
        else:
            self.without_leader.add(address)
        self.record_answer(
            address,
            f"names node {view.leader_id} as leader" if view.leader_id else "knows of no leader",
        )
        leads = view.leader_id != 0 and view.node_id == view.leader_id
        if leads:
            self._leader_delay = asyncio.get_running_loop().time() - asked_at
        if leads and (self.leader is None or self._uses_relay()):
            # Use the address that just worked. The membership may have another one.
            self.set_leader(address)
        if cluster.uid and not old_uid:
            await self._close_other_clusters()
        return view

    async def _try_relay(self, address: str) -> None:
        """Use the node at `address` as a relay if it reaches the leader and the client does not."""
        relay = self.node(address, relay=True)
        try:
            # The leader responds only if it has a quorum.
            await relay.read_index(timeout=self._patience())
            view = await relay.get_peers(timeout=self._patience())
        except RaftifyError:
            return
        if self.leader is None:
            for leader_address in _readable(view.leader_address):
                await self.ask(leader_address, SILENCE)
        if self.leader is None:
            self.leader, self.leader_address = relay, address
            if "replace relay" not in self._tasks:
                self.start_task("replace relay", self._replace_relay())

    async def _replace_relay(self) -> None:
        """Search for the leader every `RELAY_TIME` seconds while calls go through a relay.

        This loop is a separate task, and not the end of `_try_relay`. Otherwise that task would
        never end, and a search could not try the same relay again.
        """
        while True:
            started = self._calls.started
            await asyncio.sleep(RELAY_TIME)
            if self._uses_relay() and self._calls.started != started:
                await self.find_leader(PROBE_TIMEOUT)

    # -- silent leaders ---------------------------------------------------------------------

    def begin_call(self) -> CallCount:
        """Count a call to the leader. While it is in progress, check that the leader responds.

        The caller must add 1 to `ended` of the result at the end of the call.
        """
        calls = self._calls
        calls.started += 1
        if not calls.is_watched:
            calls.is_watched = True
            self.start_task("watch", self._watch(calls))
        return calls

    async def _watch(self, calls: CallCount) -> None:
        """Ask the leader if no call ends for a moment, and replace it if it does not answer.

        The task runs while calls are pending. One task serves all calls, so a call needs no timer.
        """
        try:
            silence = 0.0
            while calls.started != calls.ended:
                if self.silent is not None:
                    await self._replace(*self.silent, calls)
                    continue
                ended = calls.ended
                await asyncio.sleep(_STEP)
                leader, address = self.leader, self.leader_address
                if leader is None or ended != calls.ended or ended == calls.started:
                    silence = 0.0
                    self._leader_delay /= 2 ** (_STEP / SILENCE)
                    continue
                silence += _STEP
                if silence < max(SILENCE, self._leader_delay):
                    continue  # if the leader was slow before, a question would delay its calls
                silence = 0.0
                self._wait_for_answers(2 * self._config.request_timeout)
                successes = self._successes
                has_answered = await self._ask_leader(address)
                if self.leader is leader and self._successes != successes:
                    # A flood of unary calls can delay the question, while open streams still work.
                    continue
                if not has_answered:
                    if self.leader is leader:  # otherwise a call to it has failed meanwhile
                        self.mark_silent(address)
                    await self._replace(leader, address, calls)
        finally:
            calls.is_watched = False

    async def _ask_leader(self, address: str) -> bool:
        """Return True if the leader at `address` answers a question within `SILENCE`.

        The members replace a lost machine sooner. So the wait also ends if another node leads.
        """
        deadline = Deadline(SILENCE)
        questions = self._questions(address)
        while True:
            _, pending = await asyncio.wait(questions, timeout=min(_STEP, deadline.remaining()))
            if not pending or deadline.remaining() == 0 or await self._finds_other_leader(address):
                return any(question.done() and question.result() for question in questions)

    async def _finds_other_leader(self, address: str) -> bool:
        """Ask the nodes other than that at `address`. Return True if one says that it leads."""
        start = asyncio.get_running_loop().time()
        others = [each for each in self.addresses() if each != address]
        if questions := [question for each in others for question in self._questions(each)]:
            await asyncio.wait(questions, timeout=_STEP)
        views = filter(None, (self.view_since(each, start) for each in others))
        leaders = {view.node_id for view in views if view.leader_id == view.node_id}
        # A node can have several addresses, and a node that is joining has no id yet.
        return bool(leaders - {self._node_ids.get(address), INVALID_ID})

    async def _replace(self, silent: RemoteNode, address: str, calls: CallCount) -> None:
        """Search for the next leader. Then close the connection to the silent leader.

        The pending calls on that connection fail, so that reads and proposals are repeated. Until
        another leader exists, the connection stays open, because the silent leader may only be
        slow. The search ends if the silent leader answers, or no call is pending.
        """
        while calls.started != calls.ended:
            leader = self.leader or await self.find_leader(PROBE_TIMEOUT)
            if leader is not None:
                self.silent = None
            if leader is silent:
                return
            if leader is not None and await self._has_other_leader(leader, address):
                for nodes in (self._nodes, self._relays):
                    if nodes.get(address) is silent:
                        del nodes[address]
                await silent.close()
                return
            await asyncio.sleep(_ROUND_TIME)

    async def _has_other_leader(self, node: RemoteNode, address: str) -> bool:
        """Return True if `node` leads or follows a leader with a quorum, which is not at `address`.

        A deposed leader may still believe that it leads. A relay may forward to `address`.
        """

        async def names_other() -> bool:
            view = await node.get_peers(timeout=PROBE_TIMEOUT)
            is_other = view.leader_id not in (INVALID_ID, self._node_ids.get(address))
            return is_other and view.leader_address != address

        try:
            if not await names_other():
                return False  # a read index would be another call to the silent leader
            await node.read_index(timeout=PROBE_TIMEOUT)
            return await names_other()
        except RaftifyError:
            return False

    # -- close ------------------------------------------------------------------------------

    async def _close_retired(self) -> None:
        """Close the connections whose addresses have been unknown for `RETIREMENT` seconds."""
        now = asyncio.get_running_loop().time()
        for address in (self._nodes.keys() | self._relays.keys()) - {*self.addresses()}:
            self._retired.setdefault(address, now)
        overdue = [a for a, since in self._retired.items() if now - since > RETIREMENT]
        closing = []
        for address in overdue:
            del self._retired[address]
            self.forget_leader(address)  # it can be the silent leader
            closing += [self._nodes.pop(address, None), self._relays.pop(address, None)]
        await _close_all(node for node in closing if node is not None)

    async def _close_other_clusters(self) -> None:
        """Close the connections to the nodes of other clusters that have answered earlier.

        A node checks the caller's cluster only when a stream opens. So it would continue to answer
        on the stream of a stale read that the client made before it had a cluster.
        """
        closing = []
        for address, (view, _) in self._views.items():
            is_other = view.membership.cluster_uid not in ("", self.cluster.uid)
            if is_other and address in self._nodes:
                closing.append(self._nodes.pop(address))
        await _close_all(closing)

    async def close(self) -> None:
        """Close all connections. Pending requests fail. A second call has no effect."""
        if self.is_closed and asyncio.get_running_loop() is not self._loop:
            return
        self.enter()
        self.is_closed = True
        self.leader, self.leader_address, self.silent = None, "", None
        await settle(*(task for task in self._tasks.values() if not task.done()))
        nodes = [*self._nodes.values(), *self._relays.values()]
        self._nodes, self._relays = {}, {}
        await _close_all(nodes)


class KnownCluster:
    """The cluster of one client. Only its methods change its attributes.

    An address can lead to a node of another cluster, for example after a machine was set up again.
    The client must not send its calls to that node. But it must follow a recovery or a restore,
    which gives the cluster a new unique id.

    Invariants:

    - The client belongs to the cluster of the first member that names a leader, and has the wanted
      `cluster_id` if one was given. An answer without a leader does not decide, because it can come
      from a node that has lost its disk. The client sends the name and the unique id of its cluster
      with each later call, and nodes of other clusters reject the call.
    - The client changes only to a *successor* that has a leader, if a search finds no member of the
      current cluster. A successor was recovered or restored from the client's cluster, or from a
      common ancestor and with a higher term.

    Attributes:
        name: the `cluster_id`, or "" while any name is accepted.
        uid: the unique id, or "" until a member has named a leader.
        successor: the view of a node of a successor that the current search has found, or None.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.uid = ""
        self.membership = Membership()
        self.successor: ClusterView | None = None
        #: The highest term that a node of this cluster has reported.
        self._term = 0

    def learn_membership(self, membership: Membership) -> None:
        """Store `membership` if it is not older than the known one."""
        if membership.peers and membership.index >= self.membership.index:
            self.membership = membership

    def check_view(self, view: ClusterView) -> str:
        """Return why the node of `view` does not belong to this cluster, or "".

        If the client has no cluster yet and `view` names a leader, the cluster of `view` becomes
        the client's cluster. If that cluster is a successor, the view is kept in `successor`.
        """
        name, uid = view.cluster_id, view.membership.cluster_uid
        if self.name and name and name != self.name:
            return f"a node of cluster {name!r}, not cluster {self.name!r}"
        if self.uid and uid and uid != self.uid:
            if self._is_successor(view):
                found = filter(None, (view, self.successor))
                self.successor = max(found, key=lambda each: (each.leader_id != 0, each.term))
            return (
                f"a node of another cluster with the same name {name!r}: its unique id is {uid}, "
                f"this client uses the cluster {self.uid}"
            )
        is_news = (name and not self.name) or (uid and not self.uid)
        if is_news and view.leader_id:
            self.name = self.name or name
            self.uid = uid
            self.membership = view.membership  # the known one can be that of another cluster
        # A node without a UID can be joining a successor, and then reports the term of that one.
        if uid and self.uid:
            self._term = max(self._term, view.term)
        return ""

    def _is_successor(self, view: ClusterView) -> bool:
        """Return True if the other cluster of `view` has replaced the client's cluster.

        Example: a backup of A is restored as B, and the client follows. The backup was wrong, so
        another one is restored as C. C knows nothing of B, but has the ancestor A and a later term.
        A client of C does not go back to A or B.
        """
        ancestors = view.membership.predecessor_uids
        if self.uid in ancestors:
            return True  # the term can be lower, because `recover` removes that of an attack
        is_related = not set(ancestors).isdisjoint(self.membership.predecessor_uids)
        return is_related and view.term > self._term

    def forget_successor(self) -> None:
        self.successor = None

    def follow_successor(self) -> bool:
        """Change to the successor, if one has a leader. Return True after a change.

        The client asks only addresses that it uses already. At another address there could be a
        copy, which an operator started for a test. The client also waits until the new cluster has
        a leader, because the old cluster can continue until then, and the client cannot go back.
        """
        if self.successor is None or not self.successor.leader_id:
            return False
        self.membership = self.successor.membership
        self.uid = self.membership.cluster_uid
        self._term = self.successor.term
        self.successor = None
        return True


class Connect(Protocol):
    """Opens a connection to a node; see `raftify.transport.connect`."""

    def __call__(
        self, address: str, config: Config, *, cluster_id: str = "", to_id: int = 0
    ) -> RemoteNode: ...


@dataclass(frozen=True, slots=True)
class _Answer:
    """The last answer or error of an address. `when` is a time of the event loop."""

    when: float
    text: str
    error: RaftifyError | None


@dataclass(slots=True)
class CallCount:
    """The numbers of started and of ended calls to the leader, in one event loop.

    An event loop can end without cancelling a call. That call ends when Python frees its coroutine,
    perhaps while the client uses the next event loop. So each event loop has a separate object.
    """

    started: int = 0
    ended: int = 0
    #: The task `_watch` runs for these calls.
    is_watched: bool = False


async def _close_all(nodes: Iterable[RemoteNode]) -> None:
    await asyncio.gather(*(node.close() for node in nodes))


def _readable(address: str) -> tuple[str, ...]:
    """Return `address` in a tuple, or an empty tuple if it is not a valid address."""
    try:
        return (Address.parse(address),)
    except ConfigError:
        return ()
