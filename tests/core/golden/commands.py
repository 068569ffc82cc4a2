"""The commands of golden scripts. A command without output prints `ok`.

Nodes are given by their ids, and lists in parentheses: `deliver-msgs 2 from=(1 3) drop=(3)`. The
docstrings start with the arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, get_type_hints

from raftify.core.config import RaftConfig, ReadOnlyOption
from raftify.core.raw_node import SnapshotStatus
from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    Entry,
    HardState,
    Message,
    MessageType,
)
from tests.core.datadriven import Directive
from tests.core.golden.cluster import DriverSettings, GoldenCluster, Selection
from tests.core.golden.views import VIEWS, View
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage

CHANGE_TYPES: Final = {
    "v": ConfChangeType.ADD_NODE,
    "l": ConfChangeType.ADD_LEARNER_NODE,
    "r": ConfChangeType.REMOVE_NODE,
}


class Arguments:
    """The arguments of a command. Each method removes the arguments that it returns."""

    def __init__(self, directive: Directive) -> None:
        self._line = directive.line
        self._words = [key for key, values in directive.arguments.items() if not values]
        self._named = {key: values for key, values in directive.arguments.items() if values}

    def word(self) -> str:
        """Return the next argument without a value."""
        if not self._words:
            raise ValueError(f"line {self._line}: an argument is missing")
        return self._words.pop(0)

    def number(self) -> int:
        """Return the next argument without a value as a number."""
        return int(self.word())

    def words(self) -> list[str]:
        """Return all remaining arguments without a value."""
        words, self._words = self._words, []
        return words

    def flag(self, name: str) -> bool:
        """Return True if the argument `name` is present."""
        if name not in self._words:
            return False
        self._words.remove(name)
        return True

    def one(self, key: str, default: str) -> str:
        """Return the value of `key`, which must be a single one."""
        values = self._named.pop(key, [default])
        if len(values) != 1:
            raise ValueError(f"line {self._line}: {key} needs one value, not {values}")
        return values[0]

    def ids(self, key: str) -> frozenset[int]:
        """Return the values of `key` as node ids."""
        return frozenset(map(int, self._named.pop(key, [])))

    def many(self, key: str) -> list[str]:
        """Return the values of `key`."""
        return self._named.pop(key, [])

    def named(self) -> dict[str, str]:
        """Return all remaining arguments with a value."""
        return {key: self.one(key, "") for key in list(self._named)}

    def finish(self) -> None:
        """Raise ValueError if there are unused arguments."""
        if self._words or self._named:
            raise ValueError(f"line {self._line}: unknown arguments {self._words} {self._named}")


Command = Callable[[GoldenCluster, Arguments], None]


# -- nodes ---------------------------------------------------------------------------------


def add_nodes(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 2 3 [learners=(4)] [log=(2 2) term=3] [empty] [async] [apply-later] [pre_vote=true ...]`.

    Starts nodes. They and the `learners` are the initial members, with a snapshot at index 1, term
    1. `voters` replaces the list of initial voters, so that nodes can be added one by one. `log`
    has the terms of further entries from index 2 on. With `empty`, the nodes have no log and no
    configuration. Other arguments are settings of RaftConfig.
    """
    driver = DriverSettings(args.flag("async"), args.flag("apply-later"))
    empty = args.flag("empty")
    learners = sorted(args.ids("learners"))
    terms = [int(term) for term in args.many("log")]
    term = int(args.one("term", str(terms[-1] if terms else 1)))
    voters = args.ids("voters")
    settings = _settings(args.named())
    ids = [int(word) for word in args.words()]
    for node_id in [*ids, *learners]:
        storage = MemoryStorage() if empty else initial_storage(sorted(voters or ids), learners)
        storage.append([Entry(term=term, index=i, data=b"old") for i, term in enumerate(terms, 2)])
        if not empty:
            storage.set_hardstate(HardState(term=term, commit=1))
        cluster.add(config(node_id, **settings), storage, driver)


def _settings(named: Mapping[str, str]) -> dict[str, Any]:
    kinds = get_type_hints(RaftConfig)
    settings: dict[str, Any] = {}
    for name, text in named.items():
        if kinds[name] is bool:
            settings[name] = {"true": True, "false": False}[text]
        elif kinds[name] is ReadOnlyOption:
            settings[name] = ReadOnlyOption[text]
        else:
            settings[name] = int(text)
    return settings


def crash(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 [applied=5]`: restart a node without the data that is not persisted."""
    cluster.nodes[args.number()].crash(int(args.one("applied", "0")))


def set_randomized_timeout(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 15`: set the election timeout in ticks, until the node resets it."""
    cluster.nodes[args.number()].raw.raft.randomized_election_timeout = args.number()


def set_option(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 priority=2 batch_append=true skip_bcast_commit=true group_commit=true`: change options.

    Options of the storage: `fetching=true` makes entries unavailable until `fetched`, and
    `snapshot=none` makes the next snapshot unavailable.
    """
    node = cluster.nodes[args.number()]
    for name, text in args.named().items():
        if name == "priority":
            node.raw.set_priority(int(text))
        elif name == "batch_append":
            node.raw.set_batch_append(batch_append=text == "true")
        elif name == "skip_bcast_commit":
            node.raw.skip_bcast_commit(skip=text == "true")
        elif name == "group_commit":
            node.raw.enable_group_commit(enable=text == "true")
        elif name == "fetching":
            node.storage.trigger_log_unavailable(text == "true")
        elif name == "snapshot" and text == "none":
            node.storage.trigger_snap_unavailable()
        else:
            raise ValueError(f"no option {name}")


def commit_groups(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 groups=(1:1 2:1 3:2)`: assign commit groups at node 1."""
    node = cluster.nodes[args.number()]
    pairs = [pair.split(":") for pair in args.many("groups")]
    groups = {int(member): int(group) for member, group in pairs}
    cluster.attempt(node.raw.assign_commit_groups, groups)


# -- time, elections -----------------------------------------------------------------------


def tick(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 [3]`: advance the clock by some ticks."""
    node = cluster.nodes[args.number()]
    for _ in range(int((args.words() or ["1"])[0])):
        node.raw.tick()


def tick_heartbeat(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: advance the clock by a heartbeat interval."""
    node = cluster.nodes[args.number()]
    for _ in range(node.raw.raft.heartbeat_timeout):
        node.raw.tick()


def tick_election(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: advance the clock by the node's randomized election timeout."""
    node = cluster.nodes[args.number()]
    for _ in range(node.raw.raft.randomized_election_timeout):
        node.raw.tick()


def campaign(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: start an election."""
    node = cluster.nodes[args.number()]
    blocker = node.raw.why_cannot_campaign()
    if blocker is not None:
        cluster.show(f"blocked: {blocker}")
    node.raw.campaign()


def transfer_leadership(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 to=2`: request a leader transfer to node 2 at node 1."""
    node = cluster.nodes[args.number()]
    cluster.attempt(node.raw.transfer_leader, int(args.one("to", "")))


def step_down(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: make the leader step down."""
    cluster.nodes[args.number()].raw.step_down()


def suspect_leader(cluster: GoldenCluster, args: Arguments) -> None:
    """`2`: make a follower suspect its leader."""
    cluster.nodes[args.number()].raw.suspect_leader()


# -- proposals, reads, snapshots -----------------------------------------------------------


def propose(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 a b*40 [batch]`: propose entries, one by one or as a batch. `b*40` means 40 times b."""
    node = cluster.nodes[args.number()]
    batch = args.flag("batch")
    payloads = [_data(word) for word in args.words()]
    if batch:
        cluster.attempt(node.raw.propose_batch, [Entry(data=data) for data in payloads])
        return
    for data in payloads:
        cluster.attempt(node.raw.propose, b"", data)


def _data(word: str) -> bytes:
    text, _, times = word.partition("*")
    return text.encode() * int(times or 1)


def propose_conf_change(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 v3 l4 r2 [first-form] [transition=EXPLICIT]`: make 3 a voter, 4 a learner, and remove 2.

    Without changes, it leaves the joint configuration. `first-form` uses ConfChange instead of
    ConfChangeV2.
    """
    node = cluster.nodes[args.number()]
    first_form = args.flag("first-form")
    transition = ConfChangeTransition[args.one("transition", "AUTO")]
    changes = tuple(ConfChangeSingle(CHANGE_TYPES[word[0]], int(word[1:])) for word in args.words())
    change: ConfChange | ConfChangeV2 = ConfChangeV2(transition, changes)
    if first_form:
        [single] = changes
        change = ConfChange(0, single.change_type, single.node_id)
    cluster.attempt(node.raw.propose_conf_change, b"", change)


def read_index(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 context`: request a read index."""
    node = cluster.nodes[args.number()]
    cluster.attempt(node.raw.read_index, args.word().encode())


def request_snapshot(cluster: GoldenCluster, args: Arguments) -> None:
    """`2`: request a snapshot from the leader."""
    cluster.attempt(cluster.nodes[args.number()].raw.request_snapshot)


def send_snapshot(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 to=3`: send a snapshot from node 1's storage, although the core did not request it."""
    node = cluster.nodes[args.number()]
    to = int(args.one("to", ""))
    message = Message(
        MessageType.SNAPSHOT,
        to=to,
        from_=node.id,
        term=node.raw.raft.term,
        snapshot=node.storage.snapshot(0, to),
    )
    cluster.wire.append(message)


def report_snapshot(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 to=3 FAILURE`: report the result of sending a snapshot to node 1."""
    node = cluster.nodes[args.number()]
    node.raw.report_snapshot(int(args.one("to", "")), SnapshotStatus[args.word()])


def report_unreachable(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 to=3`: report to node 1 that its last message to node 3 could not be sent."""
    cluster.nodes[args.number()].raw.report_unreachable(int(args.one("to", "")))


def compact(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 5`: remove the entries before index 5 from the log."""
    cluster.nodes[args.number()].storage.compact(args.number())


def fetched(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: the storage has loaded the entries."""
    node = cluster.nodes[args.number()]
    node.storage.trigger_log_unavailable(False)
    node.raw.on_entries_fetched()


# -- work ----------------------------------------------------------------------------------


def process_ready(cluster: GoldenCluster, args: Arguments) -> None:
    """`1 2`: process one Ready of each node."""
    for word in args.words():
        if cluster.nodes[int(word)].raw.has_ready():
            cluster.process_ready(int(word))
        else:
            cluster.show(f"node {word} has no Ready")


def process_append_thread(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: complete the oldest write."""
    cluster.process_append_thread(args.number())


def process_apply_thread(cluster: GoldenCluster, args: Arguments) -> None:
    """`1`: apply the oldest delivered entries or snapshot."""
    cluster.nodes[args.number()].process_apply_thread()


def deliver_msgs(cluster: GoldenCluster, args: Arguments) -> None:
    """`[2 3] [from=(1)] [type=(APPEND)] [drop=(3)] [keep]`: deliver messages in flight."""
    selection = Selection(
        drop=args.ids("drop"),
        from_=args.ids("from"),
        types=frozenset(MessageType[name] for name in args.many("type")),
        keep=args.flag("keep"),
        to=frozenset(map(int, args.words())),
    )
    if not cluster.deliver(selection):
        cluster.show("nothing to deliver")


def stabilize(cluster: GoldenCluster, args: Arguments) -> None:
    """`[1 2] [drop=(3)] [brief] [quiet]`: process Readies and messages until there are no more.

    The default is all nodes. `brief` prints only messages and membership changes, and `quiet`
    nothing.
    """
    quiet, brief, drop = args.flag("quiet"), args.flag("brief"), args.ids("drop")
    among = [int(word) for word in args.words()] or list(cluster.nodes)
    cluster.stabilize(among, drop)
    if quiet:
        cluster.out.clear()
    elif brief:
        shown = [line for line in cluster.out if _is_brief(line)]
        cluster.out[:] = shown


def _is_brief(line: str) -> bool:
    return line.startswith(("deliver ", "lost ")) or " changed to " in line


def _as_command(view: View) -> Command:
    return lambda cluster, args: view(cluster, args.words())


COMMANDS: Final[Mapping[str, Command]] = {
    "add-nodes": add_nodes,
    "campaign": campaign,
    "commit-groups": commit_groups,
    "compact": compact,
    "crash": crash,
    "deliver-msgs": deliver_msgs,
    "fetched": fetched,
    "process-append-thread": process_append_thread,
    "process-apply-thread": process_apply_thread,
    "process-ready": process_ready,
    "propose": propose,
    "propose-conf-change": propose_conf_change,
    "read-index": read_index,
    "report-snapshot": report_snapshot,
    "report-unreachable": report_unreachable,
    "request-snapshot": request_snapshot,
    "send-snapshot": send_snapshot,
    "set": set_option,
    "set-randomized-timeout": set_randomized_timeout,
    "stabilize": stabilize,
    "step-down": step_down,
    "suspect-leader": suspect_leader,
    "tick": tick,
    "tick-election": tick_election,
    "tick-heartbeat": tick_heartbeat,
    "transfer-leadership": transfer_leadership,
    **{name: _as_command(view) for name, view in VIEWS.items()},
}
