"""A complete driver of `raftify.core`, with the log and the network in memory.

    python examples/core_driver.py

Three nodes elect a leader, commit an entry, and add a fourth voter. That node then restarts, and
builds its state again from its log. docs/guide/extending.md has the rules for a driver.

A real driver adds these parts:

Compaction. The log cannot grow forever, so the driver deletes old entries. A follower that lacks
them then needs a snapshot:

1. On the leader, return the snapshot from `Storage.snapshot`.
2. After you have sent it, call `report_snapshot`. Until then, the leader sends no entries to that
   follower.
3. On the follower, save `Ready.snapshot`, and restore the state machine from it.

A restart from a snapshot. The node must not apply the entries in the snapshot again. For example,
the snapshot ends at entry 100. Set `RaftConfig.applied` to 100, and let `initial_state` return the
membership as it was at entry 100.

Linearizable reads. Call `read_index`. A later `Ready` has an index in `read_states`. Read the state
machine when it has applied that index.
"""

from collections.abc import Callable
from contextlib import suppress
from random import Random

from raftify.core import (
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    RaftConfig,
    RaftState,
    RawNode,
    Ready,
    Role,
    Snapshot,
    decode_conf_change_v2,
    limit_size,
)
from raftify.errors import ConfChangeRejected, Rejected, SnapshotTemporarilyUnavailable


class Log:
    """The six methods of the protocol `Storage` for the core, and `save` for the driver.

    Besides the entries, it stores the hard state: the term, the vote and the commit index. It never
    deletes old entries, so it needs no snapshots.
    """

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.stored = [Entry()]  # the position of an entry is its index, and 0 is not used

    def save(self, ready: Ready) -> None:
        """On a disk: one transaction, which is synced if `ready.must_sync` is set."""
        if ready.entries:
            self.stored[ready.entries[0].index :] = ready.entries
        self.hard_state = ready.hs or self.hard_state

    def initial_state(self) -> RaftState:
        # The membership before entry 1. After each start, a node applies the whole log to it.
        return RaftState(self.hard_state, ConfState(voters=(1, 2, 3)))

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        return limit_size(self.stored[low:high], max_size_bytes)

    def term(self, index: int) -> int:
        return self.stored[index].term

    def first_index(self) -> int:
        return 1

    def last_index(self) -> int:
        return len(self.stored) - 1

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        raise SnapshotTemporarilyUnavailable("this log has no snapshots")


def process(
    raw: RawNode,
    save: Callable[[Ready], None],
    send: Callable[[list[Message]], None],
    apply: Callable[[list[Entry]], None],
) -> None:
    while raw.has_ready():
        ready = raw.ready()
        send(ready.messages)  # a leader sends its entries while it writes them
        save(ready)  # one transaction, which is synced if `ready.must_sync` is set
        send(ready.persisted_messages)  # votes and responses, only after the write
        apply(ready.committed_entries)
        light = raw.advance(ready)  # the write may have committed further entries
        send(light.messages)
        apply(light.committed_entries)
        raw.advance_apply()


class Member:
    """A `RawNode` with its log. Its state machine is the list of the proposed values."""

    def __init__(self, node_id: int, log: Log) -> None:
        self.log = log
        self.raw = RawNode(RaftConfig(id=node_id), log, random=Random(node_id))
        self.values: list[bytes] = []

    def process(self, send: Callable[[list[Message]], None]) -> None:
        """Call this after `tick`, `step` and proposals."""
        process(self.raw, self.log.save, send, self.apply)

    def apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            if entry.entry_type is EntryType.CONF_CHANGE_V2:
                with suppress(ConfChangeRejected):  # all nodes refuse the same changes
                    self.raw.apply_conf_change(decode_conf_change_v2(entry.data))
            elif entry.data:  # each new leader appends an empty entry
                self.values.append(entry.data)


def run(members: dict[int, Member], ticks: int) -> None:
    network: list[Message] = []  # a real network may lose, repeat or reorder the messages
    for _ in range(ticks):
        for member in members.values():
            member.raw.tick()  # a real driver calls it at a fixed interval, such as 0.1 s
            member.process(network.extend)
        while network:
            message = network.pop(0)
            with suppress(Rejected):  # for example, a late response of a removed node
                members[message.to].raw.step(message)
            members[message.to].process(network.extend)


def main() -> None:
    members = {node_id: Member(node_id, Log()) for node_id in (1, 2, 3)}
    run(members, ticks=30)
    (leader,) = (member.raw for member in members.values() if member.raw.role is Role.LEADER)
    leader.propose(context=b"", data=b"first")

    members[4] = Member(4, Log())
    add = ConfChangeSingle(ConfChangeType.ADD_NODE, node_id=4)
    leader.propose_conf_change(b"", ConfChangeV2(changes=(add,)))
    run(members, ticks=10)

    members[4] = Member(4, members[4].log)  # a restart: only the log remains
    leader.propose(context=b"", data=b"second")
    run(members, ticks=10)

    for node_id, member in members.items():
        print(node_id, member.values, member.raw.status().conf_state.voters)


if __name__ == "__main__":
    main()
