"""The log's metadata, and the rules for changing it. All storage backends use this module.

The metadata is a `LogState`: the bounds of the log, the hard state, the membership and the
description of the latest snapshot. A wrong write can break Raft permanently, for example if it
replaces a committed entry or stores a second vote. The checks against such writes are here, so that
no backend has to repeat them. The `plan_*` functions check a change and compute its result without
modifying anything. The backend then only has to store the result atomically.

For example, a log has the entries 1 to 9, and its commit index is 6. A new leader sends other
entries 8 to 10. `plan_write` returns a `LogChange` that deletes the entries from 8 on and appends
the three new ones, and whose state has the last index 10. For entries from index 6 on, it raises
InvariantViolation, because entry 6 is committed.

A write can also install a snapshot from the leader. The entries after the snapshot stay only if the
log has the snapshot's last entry. The other functions check that a store may be initialized, and
compute its first state (`bootstrap_state`). They also compute the state after a snapshot of the
node itself, after a compaction, and after `raftify-cli recover`.

Invariants:

- compacted index <= index of the latest snapshot <= commit index <= last index.
- The log has no gap, and the terms of its entries do not decrease. For speed, only the terms of the
  first and the last entry of a write are checked.
- The commit index and the index of the latest snapshot never decrease. A lower commit index in a
  write is ignored, and an older snapshot raises SnapshotOutOfDate.
- No write replaces a committed entry, decreases the term, or changes a vote that was given in this
  term. `plan_recovery` is an exception: it normally raises the term, but lowers terms above
  `MAX_RECOVERED_TERM`, also those of committed entries.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from raftify.core.runs import are_consecutive
from raftify.core.types import (
    INVALID_ID,
    ConfState,
    Entry,
    HardState,
    RaftState,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import (
    Compacted,
    InvariantViolation,
    MalformedMessage,
    SnapshotOutOfDate,
    SnapshotTemporarilyUnavailable,
    StorageCorrupted,
    StorageError,
    StorageIdentityMismatch,
    Unavailable,
)
from raftify.settings.peers import Membership, Peer
from raftify.storage.interface import StoreIdentity, WriteBatch
from raftify.wire.records import SnapshotDescriptor

#: Index and term of the snapshot with which all initial members of a cluster start.
BOOTSTRAP_INDEX: Final = 1
BOOTSTRAP_TERM: Final = 1
#: `raftify-cli recover` increases the term by at least this number. The lost nodes can have reached
#: later terms than the surviving node, and programs can have used those terms as fencing tokens.
#: The terms of the recovered cluster must be higher than all of them.
RECOVERY_TERM_STEP: Final = 10**9
#: Highest term that is kept by `raftify-cli recover`. Elections and recoveries do not reach it
#: before the year 2112, so a higher term comes from an attack. A float holds such numbers exactly.
MAX_RECOVERED_TERM: Final = 1 << 52


@dataclass(frozen=True, slots=True)
class LogState:
    """All durable data of a node except the entries, the identity and the proofs of store ids."""

    #: Index and term of the last compacted entry. The log starts after it.
    compacted_index: int = 0
    compacted_term: int = 0
    last_index: int = 0
    hard_state: HardState = field(default_factory=HardState)
    membership: Membership = field(default_factory=Membership)
    #: The latest snapshot without its file. Its index is 0 if there is none.
    snapshot: Snapshot = field(default_factory=Snapshot)

    def raft_state(self) -> RaftState:
        """Return the result of `StableStorage.initial_state`."""
        return RaftState(replace(self.hard_state), self.membership.conf_state)

    def check_range(self, low: int, high: int) -> None:
        """Raise Compacted or Unavailable if the log does not contain all of `[low, high)`."""
        if low <= self.compacted_index:
            raise Compacted(
                f"entry {low} is compacted: the log starts at {self.compacted_index + 1}"
            )
        if high > self.last_index + 1:
            raise Unavailable(f"entry {high - 1} does not exist: the log ends at {self.last_index}")

    def snapshot_for(self, request_index: int, to: int) -> Snapshot:
        """Return the result of `StableStorage.snapshot`."""
        metadata = self.snapshot.metadata
        if metadata.index == 0 or metadata.index < request_index:
            raise SnapshotTemporarilyUnavailable(
                f"there is no snapshot at index {request_index} or later: the latest one is at "
                f"{metadata.index}"
            )
        conf = metadata.conf_state
        members = (*conf.voters, *conf.learners, *conf.voters_outgoing, *conf.learners_next)
        if to and to not in members:
            raise SnapshotTemporarilyUnavailable(
                f"the latest snapshot, at index {metadata.index}, does not have node {to} in its "
                "membership"
            )
        return self.snapshot


@dataclass(frozen=True, slots=True)
class LogChange:
    """A checked change of the log, usually that of one `WriteBatch`.

    A backend must store all of it atomically. Only the entries up to `state.compacted_index` can be
    deleted in a later transaction, because no read returns them any more.
    """

    #: The state after the change.
    state: LogState
    #: Entries to append, after the deletions of `discard_all` and `discard_from`.
    entries: Sequence[Entry] = ()
    #: Delete all entries.
    discard_all: bool = False
    #: Delete the entries from this index on.
    discard_from: int | None = None


def bootstrap_state(membership: Membership) -> LogState:
    """Return the first state of a store, as `StableStorage.initialize` describes it."""
    if not membership.member_ids():
        return LogState(membership=membership)
    data = SnapshotDescriptor(membership=membership).encode()
    metadata = SnapshotMetadata(membership.conf_state, BOOTSTRAP_INDEX, BOOTSTRAP_TERM)
    return LogState(
        compacted_index=BOOTSTRAP_INDEX,
        compacted_term=BOOTSTRAP_TERM,
        last_index=BOOTSTRAP_INDEX,
        hard_state=HardState(term=BOOTSTRAP_TERM, vote=INVALID_ID, commit=BOOTSTRAP_INDEX),
        membership=membership,
        snapshot=Snapshot(data, metadata),
    )


def check_can_initialize(
    state: LogState, existing: StoreIdentity | None, identity: StoreIdentity
) -> None:
    """Check that the store can be initialized for `identity`; see `StableStorage.initialize`.

    Raises:
        StorageIdentityMismatch: the store belongs to another node or cluster.
        InvariantViolation: it already belongs to this node, and has a log or a vote.
    """
    if existing is None:
        return
    # A store without a log and a vote has nothing to lose. It can still get its node id.
    is_new = state.last_index == 0 and state.hard_state == HardState()
    is_same = (existing.cluster_id, existing.store_id) == (identity.cluster_id, identity.store_id)
    if is_new and is_same:
        return
    if (existing.cluster_id, existing.node_id) != (identity.cluster_id, identity.node_id):
        raise StorageIdentityMismatch(
            f"this store belongs to node {existing.node_id} of cluster {existing.cluster_id!r}, "
            f"not to node {identity.node_id} of cluster {identity.cluster_id!r}: use a separate "
            "directory for each node"
        )
    raise InvariantViolation(
        f"the store of node {existing.node_id} of cluster {existing.cluster_id!r} is already "
        "initialized. A second initialization would delete its log and its votes"
    )


def plan_write(state: LogState, batch: WriteBatch, term_of: Callable[[int], int]) -> LogChange:
    """Check `batch` and return its effect on a log with `state`.

    `term_of` returns the term of an entry in the current log.

    Raises:
        SnapshotOutOfDate: the snapshot in `batch` is older than the stored one.
        InvariantViolation: there would be a gap, a committed entry would be replaced, the term
            would decrease, or the vote in a term would change.
    """
    committed = state.hard_state.commit
    discard_all = False
    discard_from = None
    if batch.snapshot is not None and not batch.snapshot.is_empty():
        state, discard_all = _install_snapshot(state, batch.snapshot, term_of)
        committed = max(committed, state.compacted_index)
    entries = batch.entries
    if entries:
        low = entries[0].index
        _check_entries(state, entries, committed)
        before = low - 1
        _check_terms(
            entries, state.compacted_term if before == state.compacted_index else term_of(before)
        )
        if low <= state.last_index:
            discard_from = low
    last_index = entries[-1].end - 1 if entries else state.last_index
    hard_state = state.hard_state
    if batch.hard_state is not None:
        hard_state = _next_hard_state(hard_state, batch.hard_state, last_index)
    membership = state.membership if batch.membership is None else batch.membership
    state = LogState(
        state.compacted_index, state.compacted_term, last_index, hard_state, membership,
        state.snapshot,
    )  # fmt: skip
    return LogChange(state, entries, discard_all, discard_from)


def plan_saved_snapshot(
    state: LogState, snapshot: Snapshot, term_of: Callable[[int], int]
) -> LogState:
    """Check a snapshot of the node's own state machine, and return the state that contains it.

    Raises:
        SnapshotOutOfDate: it is older than the stored one.
        InvariantViolation: the log has no entry with its index and term.
    """
    metadata = snapshot.metadata
    _check_not_older(state, metadata)
    if metadata.index > state.last_index:
        raise InvariantViolation(
            f"the snapshot at index {metadata.index} is after the end of the log, "
            f"{state.last_index}"
        )
    if metadata.index >= state.compacted_index and term_of(metadata.index) != metadata.term:
        raise InvariantViolation(
            f"the snapshot at index {metadata.index} has term {metadata.term}, but the entry there "
            f"has term {term_of(metadata.index)}"
        )
    return replace(state, snapshot=snapshot, hard_state=_at_least(state.hard_state, metadata))


def plan_compaction(state: LogState, first_index: int, term_of: Callable[[int], int]) -> LogState:
    """Return the state after `StableStorage.compact`, or raise what that method does."""
    if first_index <= state.compacted_index + 1:
        raise Compacted(
            f"there are no entries before {first_index}: the log starts at "
            f"{state.compacted_index + 1}"
        )
    covered = state.snapshot.metadata.index
    if first_index > covered + 1:
        raise StorageError(
            f"cannot compact the entries before {first_index}: the latest snapshot covers only "
            f"those up to {covered}. Take a snapshot first"
        )
    return replace(state, compacted_index=first_index - 1, compacted_term=term_of(first_index - 1))


def recovered_peer(membership: Membership, identity: StoreIdentity, address: str) -> Peer:
    """Return this node as the only member of the cluster that `RecordStorage.recover` creates.

    An empty `address` keeps the node's address in `membership`.

    Raises:
        StorageError: `address` is empty, and `membership` has no address of this node.
    """
    own = membership.peers.get(identity.node_id, Peer(identity.node_id, ""))
    if not (address or own.address):
        raise StorageError(
            f"the membership does not contain node {identity.node_id}: specify its address"
        )
    address = address or own.address
    return replace(
        own, address=address, store_id=identity.store_id, is_joining=False, peer_address=""
    )


def plan_recovery(
    state: LogState,
    own: Peer,
    cluster_uid: str,
    last_term: int,
    entries: Sequence[Entry],
    *,
    now: float,
) -> LogChange:
    """Return the change after which `own` is the only member of a new cluster with the whole log.

    All entries count as committed. The new membership has the index of the last entry, so earlier
    membership changes in the log have no effect when the node replays them. The term increases by
    `RECOVERY_TERM_STEP`, and is at least the time in microseconds. The step needs no clock. The
    time orders the clusters that are created from the same old data, which have no other record of
    each other. A cluster has less than one election and one write in a microsecond, so the new term
    also exceeds the terms and the revisions that those clusters have reached.

    A term above `MAX_RECOVERED_TERM` comes from an attack, and is not kept. The step is then added
    to the term of the last entry instead. The terms of the entries and of the snapshot are first
    lowered to at most `MAX_RECOVERED_TERM`, so that none of them exceeds the new term.

    Args:
        state: the state of the surviving node. Its log is not empty.
        own: the surviving node, with its current address and store id.
        cluster_uid: unique id of the new cluster.
        last_term: the term of the last entry.
        entries: all entries with a term above `MAX_RECOVERED_TERM`.
        now: seconds since the Unix epoch.
    """
    old = state.membership
    term = state.hard_state.term
    if term > MAX_RECOVERED_TERM:
        term = min(last_term, MAX_RECOVERED_TERM)
    term += RECOVERY_TERM_STEP
    # A later time comes from a wrong clock. All terms of the new cluster would count as an attack,
    # so later recoveries would repeat them.
    if (microseconds := int(now * 1e6)) < MAX_RECOVERED_TERM:
        term = max(term, microseconds)
    membership = Membership(
        index=state.last_index,
        conf_state=ConfState(voters=(own.node_id,)),
        peers={own.node_id: own},
        max_id=max(old.max_id, own.node_id),
        cluster_uid=cluster_uid,
        predecessor_uids=tuple(filter(None, (*old.predecessor_uids, old.cluster_uid))),
        feature_level=old.feature_level,
        blocked_names=old.blocked_names,
        restore_id=old.restore_id,
        random_uid=cluster_uid,
    )
    descriptor = replace(decode_descriptor(state.snapshot), membership=membership)
    metadata = state.snapshot.metadata
    recovered = replace(
        state,
        compacted_term=min(state.compacted_term, MAX_RECOVERED_TERM),
        hard_state=HardState(term, INVALID_ID, state.last_index),
        membership=membership,
        snapshot=Snapshot(
            descriptor.encode(),
            SnapshotMetadata(
                membership.conf_state, metadata.index, min(metadata.term, MAX_RECOVERED_TERM)
            ),
        ),
    )
    # `encoded` is a cached encoding that contains the old term.
    changed = [replace(e, term=MAX_RECOVERED_TERM, encoded=None) for e in entries]
    return LogChange(recovered, changed, discard_from=changed[0].index if changed else None)


def decode_descriptor(snapshot: Snapshot) -> SnapshotDescriptor:
    """Decode `snapshot.data`. Raises StorageCorrupted."""
    try:
        return SnapshotDescriptor.decode(snapshot.data)
    except MalformedMessage as error:
        raise StorageCorrupted(
            f"the descriptor of the snapshot at index {snapshot.metadata.index} cannot be decoded: "
            f"{error}"
        ) from error


def _install_snapshot(
    state: LogState, snapshot: Snapshot, term_of: Callable[[int], int]
) -> tuple[LogState, bool]:
    """Return the state with a received snapshot, and True if the whole log must be deleted.

    If the log has an entry with the snapshot's index and term, the entries after it match the
    leader's log and are kept. Otherwise they conflict with it, so all entries are deleted (Raft
    paper, figure 13, steps 6 and 7).
    """
    metadata = snapshot.metadata
    _check_not_older(state, metadata)
    if metadata.index < state.compacted_index:
        raise SnapshotOutOfDate(
            f"the received snapshot is at index {metadata.index}, but the log is already compacted "
            f"up to {state.compacted_index}"
        )
    has_entry = metadata.index <= state.last_index and term_of(metadata.index) == metadata.term
    if not has_entry and state.hard_state.commit > metadata.index:
        raise InvariantViolation(
            f"the received snapshot at index {metadata.index} and term {metadata.term} contradicts "
            f"the log, which is committed up to {state.hard_state.commit}"
        )
    membership = decode_descriptor(snapshot).membership
    state = replace(
        state,
        compacted_index=metadata.index,
        compacted_term=metadata.term,
        last_index=state.last_index if has_entry else metadata.index,
        hard_state=_at_least(state.hard_state, metadata),
        membership=membership if membership.member_ids() else state.membership,
        snapshot=snapshot,
    )
    return state, not has_entry


def _check_not_older(state: LogState, metadata: SnapshotMetadata) -> None:
    latest = state.snapshot.metadata.index
    if metadata.index < latest:
        raise SnapshotOutOfDate(
            f"the snapshot at index {metadata.index} is older than the stored one at {latest}"
        )


def _check_entries(state: LogState, entries: Sequence[Entry], committed: int) -> None:
    """Check that `entries` are consecutive, leave no gap, and replace no committed entry."""
    low = entries[0].index
    if not are_consecutive(entries):
        raise InvariantViolation(f"the {len(entries)} entries to append from {low} on have gaps")
    if low > state.last_index + 1:
        raise InvariantViolation(
            f"entries from {low} on would leave a gap: the log ends at {state.last_index}"
        )
    if low <= committed:
        raise InvariantViolation(
            f"entries from {low} on would replace committed entries: the commit index is "
            f"{committed}"
        )


def _check_terms(entries: Sequence[Entry], term_before: int) -> None:
    """Check that terms do not decrease. Only the first and last entry are checked, for speed."""
    first, last = entries[0], entries[-1]
    if not term_before <= first.term <= last.term:
        raise InvariantViolation(
            f"the terms of the entries would decrease: {term_before} before index {first.index}, "
            f"{first.term} at {first.index}, {last.term} at {last.index}"
        )


def _next_hard_state(old: HardState, new: HardState, last_index: int) -> HardState:
    """Check `new` and return the hard state to store.

    A lower commit index in `new` is no error, because a stored snapshot can have raised the one in
    `old`. The higher one is kept. Otherwise the log could start after the commit index when the
    node restarts.
    """
    if new.term < old.term:
        raise InvariantViolation(f"the term would decrease from {old.term} to {new.term}")
    if new.term == old.term and old.vote not in (INVALID_ID, new.vote):
        raise InvariantViolation(
            f"the vote in term {old.term} would change from {old.vote} to {new.vote}"
        )
    commit = max(new.commit, old.commit)
    if commit > last_index:
        raise InvariantViolation(
            f"the commit index {commit} would be after the end of the log, {last_index}"
        )
    return HardState(new.term, new.vote, commit)


def _at_least(hard_state: HardState, metadata: SnapshotMetadata) -> HardState:
    """Return `hard_state` with the commit index and the term raised to those of a snapshot.

    A raised term has no vote yet.
    """
    commit = max(hard_state.commit, metadata.index)
    if hard_state.term >= metadata.term:
        return HardState(hard_state.term, hard_state.vote, commit)
    return HardState(metadata.term, INVALID_ID, commit)
