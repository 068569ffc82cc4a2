"""ConfChangeApplier: applies committed configuration changes to the membership.

The state machine can be far behind the commit index, but a membership change must not wait for it
(decision "Membership before apply"). So ReadyLoop passes committed entries to this module first.
Two kinds matter here:

- A configuration change. It is applied to the core and to `Membership`.
- An internal command in the `context` of an entry. It reserves an id, sets addresses or blocks
  machines. The rejection of a failed entry is passed on to `FailedEntries`, because the applier
  must know it before it reaches that entry.

The module changes the membership only in memory. ReadyLoop publishes it, and writes it to the disk.
The checks before a change is proposed are in `node/members/checks.py`.

The module also resolves the futures of the calls that have proposed these entries. Example: entry 7
replaces voter 3 by voter 4, and enters a joint configuration that the leader leaves automatically
with entry 8. The caller of entry 7 receives the membership after entry 8.

Invariants:

- Entries are applied in log order, so all members compute the same memberships.
- An entry up to `Membership.index` is skipped. After a restart the core returns such entries again,
  but the stored membership contains their changes already.
- A rejection is never skipped, because the state of the state machine can be older.
- A malformed entry, or a change that the core rejects, is ignored on all members. Its caller gets
  the error. An unknown command stops the node, because a newer release has written it and other
  members apply it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from raftify.core.confchange_codec import decode_conf_change, decode_conf_change_v2, into_v2
from raftify.core.raw_node import RawNode, describe_conf_state
from raftify.core.types import ConfChangeV2, Entry, EntryType
from raftify.errors import ConfChangeRejected, MalformedMessage, RaftifyError, StorageError
from raftify.node.apply.entries import state_command
from raftify.node.loop.waiters import EntryWaiters, fail
from raftify.settings.peers import Membership, Peer
from raftify.wire.records import (
    BlockMachines,
    RejectFailed,
    ReserveId,
    SetAddresses,
    decode_command,
    decode_peers,
)


class ConfChangeApplier:
    """Applies committed entries to the membership: configuration changes and internal commands."""

    def __init__(
        self,
        raw: RawNode,
        membership: Membership,
        on_rejected: Callable[[int, RejectFailed], None],
        logger: logging.Logger,
    ) -> None:
        #: `FailedEntries.on_rejected`.
        self._on_rejected = on_rejected
        self._raw = raw
        self._logger = logger
        self.membership = membership
        #: The calls that have proposed an entry. They receive the membership after it.
        self.waiters = EntryWaiters[asyncio.Future[Membership]]("configuration change")
        #: The calls whose entry has entered a joint configuration that the leader leaves
        #: automatically. They receive the membership after the next configuration change.
        self._awaiting_joint_exit: list[asyncio.Future[Membership]] = []

    def apply(self, entries: Sequence[Entry]) -> Membership | None:
        """Apply `entries`; return the membership if it changed."""
        before = self.membership
        for entry in entries:
            # Nearly all entries are proposals of users, and are skipped here. A proposal has the
            # type NORMAL, which is 0. Its context is empty, or begins with a zero.
            if entry.entry_type or (entry.context and entry.context[0]):
                self._apply_entry(entry)
        return self.membership if self.membership is not before else None

    def on_snapshot(self, membership: Membership) -> None:
        """Continue with the membership of a received snapshot."""
        self.membership = membership

    def fail_waiters(self, make_error: Callable[[], RaftifyError]) -> None:
        self.waiters.fail_all(make_error)
        waiters, self._awaiting_joint_exit = self._awaiting_joint_exit, []
        for future in waiters:
            fail(future, make_error())

    def _apply_entry(self, entry: Entry) -> None:
        waiter = self.waiters.pop(term=entry.term, index=entry.index)
        try:
            if command := state_command(entry):
                if isinstance(command, RejectFailed):
                    self._on_rejected(entry.index, command)
                return
            if entry.index <= self.membership.index:
                return  # the core returns old entries again after a restart
            if entry.entry_type is EntryType.NORMAL:
                self._apply_command(entry)
                resolved = [waiter]
            else:
                resolved = self._apply_conf_change(entry, waiter)
        except (ConfChangeRejected, MalformedMessage) as error:
            # The entry is committed, and every node ignores it for the same reason.
            self._logger.warning("ignored invalid entry %d: %s", entry.index, error)
            if waiter is not None:
                waiter.set_exception(error)
            return
        for future in resolved:
            if future is not None and not future.done():
                future.set_result(self.membership)

    def _apply_command(self, entry: Entry) -> None:
        match decode_command(entry.context):
            case ReserveId(identity):
                self.membership = self.membership.reserve(identity, index=entry.index)
            case SetAddresses(peers):
                self.membership = self.membership.with_addresses(peers, index=entry.index)
            case BlockMachines(names, unblock):
                self.membership = self.membership.with_blocked(
                    names, unblock=unblock, index=entry.index
                )
                self._logger.info(
                    "%s the machines %s", "unblocked" if unblock else "blocked", list(names)
                )
            case None:
                # If this node ignored the entry, its state could differ from that of newer nodes.
                raise StorageError(
                    f"entry {entry.index} was written by a newer release of raftify: install that "
                    "release on this node"
                )

    def _apply_conf_change(
        self, entry: Entry, waiter: asyncio.Future[Membership] | None
    ) -> list[asyncio.Future[Membership] | None]:
        """Apply a configuration change; return the futures that it resolves."""
        change = decode_change(entry)
        peers = added_peers(change)
        conf_state = self._raw.apply_conf_change(change)
        before = self.membership
        self.membership = before.with_configuration(conf_state, peers, index=entry.index)
        self._logger.info(
            "membership changed at index %d: %s", entry.index, describe_conf_state(conf_state)
        )
        waiters = [*self._awaiting_joint_exit, waiter]
        if conf_state.voters_outgoing and conf_state.auto_leave:
            self._awaiting_joint_exit = [future for future in waiters if future is not None]
            return []
        self._awaiting_joint_exit = []
        return waiters


def decode_change(entry: Entry) -> ConfChangeV2:
    """Return the configuration change in `entry`, also if it has the older format."""
    if entry.entry_type is EntryType.CONF_CHANGE:
        return into_v2(decode_conf_change(entry.data))
    return decode_conf_change_v2(entry.data)


def added_peers(change: ConfChangeV2) -> tuple[Peer, ...]:
    """Return the peers that `change` adds or updates."""
    return decode_peers(change.context)
