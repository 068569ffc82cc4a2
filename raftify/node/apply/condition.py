"""StateCondition: knows whether the state of the state machine can be trusted (decision 23).

A state can be unusable for several reasons. Its digest (a hash of the state) can differ from that
of the other members. The files of a `PersistentStateMachine` can be damaged, or their disk can be
full. An `apply` can have been interrupted. Many parts of the node must then refuse their work. So
the parts report each such event to this one object by a named transition, and ask it `may_read`,
`may_snapshot` and `may_lead`. The object itself detects and repairs nothing.

`HashCheck` compares the digests. Its result is the `StateVerdict`. The leader's digest counts
only if no digest has a majority. The verdict changes only in the following ways. An attempt at any
other change raises InvariantViolation.

    TRUSTED               -> UNCHECKED               `begin_check`, when the node starts
    UNCHECKED             -> TRUSTED                 `pass_check`
    TRUSTED               -> DISPUTED                `begin_dispute`
    DISPUTED              -> TRUSTED                 `end_dispute`
    TRUSTED, DISPUTED     -> DIFFERS_FROM_LEADER     `differ_from_leader`
    DIFFERS_FROM_LEADER   -> TRUSTED                 `trust_as_leader`
    any verdict           -> DIFFERS_FROM_MAJORITY   `differ_from_majority`
    any verdict           -> TRUSTED                 `replace_by_leader_snapshot`

Queries wait while the verdict is not TRUSTED. Four other facts are recorded beside the verdict:

- Damage makes the queries of the state machine fail, unless the verdict keeps them waiting. The
  queries of an `Extension` wait for the rebuild. A persistent state that differs from the
  majority also counts as damaged.
- A lack of disk space, or `can_lead` of the state machine, makes only `may_lead` False.
- During a *pause*, the next entry cannot be decoded. The state is correct, but cannot change, so
  only `may_lead` is False. A restore ends the pause.
- An interrupted `apply` or `restore` makes `check_intact` raise, and `may_checkpoint` False.

Example: node 2 begins a snapshot at index 7. While the file is being written, node 2 learns that
its digest differs from the leader's. Its queries now wait. The leader's snapshot arrives and is
restored, so the verdict is TRUSTED again, and the queries continue. When the file of index 7 is
complete, `may_save_snapshot` is False, because that file contains the state from before the repair.

Invariants:

- Each `may_` question is False unless the verdict is TRUSTED and the state has no damage.
- A rebuild from the node's own snapshot and log ends damage, but does not change the verdict.
- After `close`, a query that the verdict forbids fails with NodeStopped instead of waiting.
"""

from __future__ import annotations

import asyncio
from enum import Enum, auto

from raftify.errors import (
    InvariantViolation,
    NodeStopped,
    ProposalDropped,
    StateDiverged,
    StorageFull,
)
from raftify.extended_machine import PersistentStateMachine


class StateVerdict(Enum):
    """The result of the comparisons of this node's state with the agreed digests."""

    #: No comparison has found a difference since the state was loaded or replaced.
    TRUSTED = auto()
    #: The node starts, and has not yet compared the loaded state with the stored digests.
    UNCHECKED = auto()
    #: The state machine has rejected an entry that the leader has computed on another state, or it
    #: was loaded with another position than the leader's. This node or the leader is wrong. The
    #: node applies entries, and waits for a comparison.
    DISPUTED = auto()
    #: The digests had no majority, so the leader's state counts, and this state differs from it.
    #: The node continues to apply entries while it requests the leader's snapshot.
    DIFFERS_FROM_LEADER = auto()
    #: The state differs from a digest on which a majority has agreed. The node applies no more
    #: entries. It stops, or waits for a leader's snapshot.
    DIFFERS_FROM_MAJORITY = auto()


class StateCondition:
    """The condition of one node's state, with its transitions and questions. It does no I/O.

    The event loop makes all transitions, except `begin_pause` and the two for disk space. Any
    thread can read the properties. A transition that the current verdict does not allow raises
    InvariantViolation.
    """

    def __init__(self, persistent: PersistentStateMachine | None) -> None:
        #: The state machine stores `damage` and `lack_of_space`, because its code reads them, too.
        #: It also sets `damage` itself, on any thread. It gets a copy of `is_wrong`.
        self._persistent = persistent
        self._verdict = StateVerdict.TRUSTED
        self._divergence: StateDiverged | None = None
        self._has_diverged_file = False
        #: The term in which this node, as the leader, was confirmed by its `Extension`. A rebuild
        #: resets it to 0, because the new state can have another position.
        self.confirmed_term = 0
        #: The `position` that was loaded last, until a comparison has confirmed the state.
        self._loaded_position: bytes | None = None
        #: Describes the pause, beginning with a verb. Empty without one.
        self.pause = ""
        #: The exception of `decode`. Its text can quote the entry, so only the log shows it.
        self.pause_cause: BaseException | None = None
        #: How often a position was loaded. A comparison that spans a load has no result.
        self.loads = 0
        #: `apply` or `restore` has begun and not finished, so the state matches no log index.
        self._is_incomplete = False
        #: A wrong or damaged state was replaced since the latest snapshot began.
        self._was_repaired = False
        #: The node stops, so no verdict may keep a query waiting.
        self._is_closed = False
        #: Set while queries need not wait for another verdict.
        self._reads_released = asyncio.Event()
        self._reads_released.set()

    # -- questions --------------------------------------------------------------------------

    @property
    def may_read(self) -> bool:
        """True if a read may see the state as soon as no other call of the state machine runs."""
        return not (self.holds_reads or self.damage)

    @property
    def may_snapshot(self) -> bool:
        """True if a snapshot may begin as soon as no other call of the state machine runs."""
        return self._verdict is StateVerdict.TRUSTED and not self.damage

    @property
    def may_save_snapshot(self) -> bool:
        """True if the state is correct now, and was not repaired since `begin_snapshot`."""
        return self.may_snapshot and not self._was_repaired

    @property
    def may_checkpoint(self) -> bool:
        """True if the next start may continue with the files of a persistent state machine."""
        return self.may_snapshot and not self._is_incomplete

    @property
    def may_lead(self) -> bool:
        """True if the state is correct and can change, so that this node could serve as leader."""
        can_lead = self._persistent is None or self._persistent.can_lead
        return self._verdict is StateVerdict.TRUSTED and can_lead and not self.pause

    @property
    def verdict(self) -> StateVerdict:
        return self._verdict

    @property
    def is_wrong(self) -> bool:
        """True if a comparison has found a difference. This node's snapshot may contain it, too."""
        return self._verdict in (
            StateVerdict.DIFFERS_FROM_LEADER,
            StateVerdict.DIFFERS_FROM_MAJORITY,
        )

    @property
    def is_disputed(self) -> bool:
        return self._verdict is StateVerdict.DISPUTED

    @property
    def is_position_verified(self) -> bool:
        """True if a persistent state has agreed with another member since it was loaded.

        Only files and snapshots can give a state an old `position`. A comparison verifies it. An
        accepted entry does so, too, because a confirmed leader has computed it on that position.
        """
        return self._persistent is None or self._persistent.position != self._loaded_position

    @property
    def divergence(self) -> StateDiverged | None:
        """The error that describes the verdict DIFFERS_FROM_MAJORITY. None for other verdicts."""
        return self._divergence

    @property
    def has_diverged_file(self) -> bool:
        """True if the file `DIVERGED` exists, which tells the next start about a difference."""
        return self._has_diverged_file

    @property
    def damage(self) -> str:
        """Why the files of a persistent state machine must be built again, or ""."""
        return "" if self._persistent is None else self._persistent.damage

    @property
    def lack_of_space(self) -> str:
        """The error after which a persistent state machine waits for disk space, or ""."""
        return "" if self._persistent is None else self._persistent.lack_of_space

    @property
    def holds_reads(self) -> bool:
        """True if the verdict forbids queries. They wait in `wait_for_verdict` then."""
        return self._verdict is not StateVerdict.TRUSTED

    async def wait_for_verdict(self) -> None:
        """Wait until the verdict allows queries. Raise NodeStopped if the node stops before."""
        while self.holds_reads:
            if self._is_closed:
                raise NodeStopped("the node has stopped, and its state is wrong or was not checked")
            await self._reads_released.wait()

    def check_intact(self) -> None:
        """Raise unless the state machine may be called. Call it while no change runs.

        The verdict does not count here, because a comparison needs the digest of any state.

        Raises:
            ProposalDropped: the state is damaged, and the node builds it again.
            NodeStopped: a change was interrupted.
        """
        if damage := self.damage:
            raise ProposalDropped(f"this node builds its state again, so retry later: {damage}")
        if self._is_incomplete:
            raise NodeStopped("the state machine was stopped in the middle of an entry")

    # -- transitions: comparisons -----------------------------------------------------------

    def begin_check(self) -> None:
        """Record that the node starts, and will compare its state with a stored digest."""
        self._change_verdict(StateVerdict.UNCHECKED, StateVerdict.TRUSTED, StateVerdict.UNCHECKED)

    def pass_check(self) -> None:
        """Record that the start has found no difference, or that the operator has accepted it."""
        self._change_verdict(StateVerdict.TRUSTED, StateVerdict.UNCHECKED)

    def begin_dispute(self) -> None:
        """Record that this node disputes an entry, or the leader's position."""
        self._change_verdict(StateVerdict.DISPUTED, StateVerdict.TRUSTED)

    def end_dispute(self) -> None:
        """Record that a comparison after the disputed entry has confirmed this state."""
        self._change_verdict(StateVerdict.TRUSTED, StateVerdict.DISPUTED)

    def differ_from_leader(self) -> None:
        """Record that the state differs from the leader's, in a comparison without a majority."""
        self._change_verdict(
            StateVerdict.DIFFERS_FROM_LEADER,
            StateVerdict.TRUSTED,
            StateVerdict.DISPUTED,
            StateVerdict.DIFFERS_FROM_LEADER,
        )

    def trust_as_leader(self) -> None:
        """End DIFFERS_FROM_LEADER, because this node leads now: its own state counts."""
        self._change_verdict(StateVerdict.TRUSTED, StateVerdict.DIFFERS_FROM_LEADER)

    def differ_from_majority(self, error: StateDiverged) -> None:
        """Record that the state differs from a digest on which a majority has agreed.

        A persistent state machine also gets `damage`, because other threads read its files without
        a call of the node.
        """
        self._change_verdict(StateVerdict.DIFFERS_FROM_MAJORITY, *StateVerdict)
        self._divergence = error
        if self._persistent is not None:
            self._persistent.damage = str(error)

    def note_loaded_position(self) -> None:
        """Record that the state was just loaded from its files or from a snapshot."""
        self.loads += 1
        if self._persistent is not None:
            self._loaded_position = self._persistent.position

    def verify_position(self) -> None:
        """Record that a comparison has confirmed this state."""
        self._loaded_position = None

    def note_diverged_file(self, *, exists: bool) -> None:
        """Record that the file `DIVERGED` was found, or is being created or deleted."""
        self._has_diverged_file = exists

    def _change_verdict(self, new: StateVerdict, *allowed_before: StateVerdict) -> None:
        """Change a verdict in `allowed_before` to `new`, and hold or release the queries."""
        if self._verdict not in allowed_before:
            raise InvariantViolation(
                f"the state cannot change from {self._verdict.name} to {new.name}"
            )
        self._verdict = new
        self._divergence = None
        if self._persistent is not None:
            self._persistent.is_wrong = self.is_wrong
        if self.holds_reads and not self._is_closed:
            self._reads_released.clear()
        else:
            self._reads_released.set()

    # -- transitions: calls of the state machine --------------------------------------------

    def begin_apply(self) -> None:
        """Record that entries are being applied.

        If an exception or a cancellation prevents `end_apply`, the state matches no log index. A
        snapshot of it would cause entries to be applied twice, so `check_intact` then raises.
        """
        self._is_incomplete = True

    def end_apply(self) -> None:
        self._is_incomplete = False

    def begin_pause(self, index: int, error: BaseException) -> None:
        """Record that `entry_type` has raised `error` for the next entry, which has `index`."""
        self.pause_cause = error
        self.pause = (
            f"cannot decode entry {index}, and applies no further entry. It still stores the log "
            "and votes. Its log has the cause. Start it with a release that can read this entry"
        )

    def begin_restore(self) -> None:
        """Record that the state is being replaced. It is incomplete until `end_restore`."""
        self._is_incomplete = True
        self.pause = ""
        if self.is_wrong or self.damage:
            self._was_repaired = True

    def end_restore(self) -> None:
        """Record that `restore` has returned.

        The verdict and `damage` stay, because this node's own snapshot can contain a difference,
        and a rebuild must still apply the entries after that snapshot.
        """
        self._is_incomplete = False

    def replace_by_leader_snapshot(self) -> None:
        """Record that a snapshot of the leader was restored. It ends each difference and damage."""
        self._change_verdict(StateVerdict.TRUSTED, *StateVerdict)
        self.end_rebuild()

    def request_rebuild(self, reason: str) -> None:
        """Treat the files of a persistent state machine as damaged, so that they are rebuilt."""
        assert self._persistent is not None
        self._persistent.damage = self._persistent.damage or reason

    def end_rebuild(self) -> None:
        """Record that the files of a persistent state machine are new and complete."""
        self.confirmed_term = 0
        self.note_loaded_position()
        if self._persistent is not None:
            self._persistent.damage = ""

    def begin_snapshot(self) -> None:
        """Record that a snapshot fixes the current state; see `may_save_snapshot`."""
        self._was_repaired = False

    def begin_wait_for_space(self, error: StorageFull) -> None:
        """Record that a persistent state machine has raised `error`, and the call is repeated."""
        assert self._persistent is not None
        self._persistent.lack_of_space = str(error)

    def end_wait_for_space(self) -> None:
        assert self._persistent is not None
        self._persistent.lack_of_space = ""

    def close(self) -> None:
        """Record that the node stops. Queries that the verdict forbids fail instead of waiting."""
        self._is_closed = True
        self._reads_released.set()
