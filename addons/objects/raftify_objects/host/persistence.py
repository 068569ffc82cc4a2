"""PersistentState: opens, watches and closes the files of a `PersistentStateMachine`.

Such a state machine keeps its state in files, and writes them without syncs. So after a crash they
can contain any mixture of old and new pages. But building a large state from the snapshot and the
log takes long. So when the node stops, this class passes a *checkpoint* to the state machine's
`close`: the position of the state in the log, and the sessions. The state machine syncs its files,
and stores the checkpoint. The next start continues with the files only if the checkpoint matches
its log. For other state machines, this class does nothing.

Example: node 2 stops cleanly after entry 7 of term 3. At the next start, the checkpoint names this
node's store, the log has entry 7 with term 3, and the latest snapshot is not newer. So the state
machine deletes the checkpoint and opens its files, and the node continues with entry 8. If node 2
now crashes, the next start finds no checkpoint. It resets the state machine, and `load_state`
restores the latest snapshot.

While the node runs, each tick asks whether the state machine can lead. It cannot with damaged
files, for example. A leader then tries to transfer its leadership to a voter that is ready. The
tick also wakes the applier, which rebuilds a damaged state. The wait for disk space is in
`StateMachineRunner`, and `StorageQuota` decides about the transfer in that case. After each check
of the log directory, the state machine can check that its own files are still in place.

A state machine can postpone long work, such as freeing a million deleted records. A tick then
starts a task that calls `clean_up` until the work is done. Each call is queued on the state
machine's thread after the previous one has returned, so an entry waits for one step at most.

Invariants:

- A state gets no checkpoint if it is damaged, differs from that of other members, or was stopped in
  the middle of a change (`StateCondition.may_checkpoint`). Why the node stops does not matter.
- Files without a matching checkpoint are not used. The state machine is reset instead, and also if
  it raises StorageCorrupted while it opens them.
- An error or a timeout in `close` is only logged, because the log still has all data. The timeout
  grows with the size of the state.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from hashlib import blake2b
from io import BytesIO
from struct import Struct
from typing import Final, NamedTuple

from raftify.errors import StorageCorrupted, StorageError
from raftify.extended_machine import PersistentStateMachine
from raftify.node.apply.applier import Applier
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.context import NodeContext
from raftify.node.leader_transfer import LeaderTransfer

#: The fields of `Checkpoint`.
_CHECKPOINT: Final = Struct("<16sQQQQ")
#: `close` may sync and read the whole state before it stores a checkpoint. So it gets additional
#: time for that, at the rate of a slow disk. A rebuild at the next start would take far longer.
_CLOSE_BYTES_PER_SECOND: Final = 50_000_000


class Checkpoint(NamedTuple):
    """The position of a state in the log. In its encoding, the `SessionTable` follows."""

    #: A hash of the ids of the cluster, the node and the store. The store id is secret.
    owner: bytes
    #: The index and the term of the last entry in the state.
    applied: int
    term: int
    #: The index of the membership at the stop. The stored membership must be at least as new,
    #: because the next start does not read the membership changes up to `applied` again.
    membership_index: int
    #: The bytes of the entries since the latest snapshot. They count towards the next snapshot.
    log_bytes: int


class PersistentState:
    """Manages the files of a `PersistentStateMachine`. For other state machines it does nothing."""

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        applier: Applier,
        transfer: LeaderTransfer,
    ) -> None:
        self._context = context
        self._state = context.state
        self._storage = context.storage
        self._runner = runner
        self._applier = applier
        self._transfer = transfer
        #: `resume` or `reset` was called, so the state machine needs a call of `close`.
        self._is_open = False
        #: The latest attempt to transfer the leadership. Only one attempt runs at a time.
        self._transferring: asyncio.Task[None] | None = None
        #: The latest call of the state machine's `check_files`.
        self._checking: asyncio.Future[None] | None = None
        #: The latest task that calls the state machine's `clean_up`.
        self._cleaning: asyncio.Task[None] | None = None

    async def open(self) -> Checkpoint | None:
        """Continue with the stored state, and return its checkpoint.

        If the stored state cannot be used, reset the state machine and return None.
        """
        machine = self._runner.persistent
        runner = self._runner
        logger = self._context.logger
        label = self._state.label
        if machine is None:
            return None
        data = await runner.call("read_checkpoint", machine.read_checkpoint) or b""
        reason = "it has no saved state, which is normal after a restore or a crash"
        if len(data) >= _CHECKPOINT.size:
            checkpoint = Checkpoint(*_CHECKPOINT.unpack_from(data))
            reason = self._mismatch(checkpoint)
            try:
                if not reason:
                    await self._resume(machine, checkpoint, data[_CHECKPOINT.size :])
                    return checkpoint
            except StorageCorrupted as error:
                logger.warning("%s builds its state again; check the disk: %s", label, error)
                reason = "its files are damaged"
        if self._storage.last_index():
            logger.info("%s builds its state from the log: %s", label, reason)
        self._is_open = True
        await runner.restore(0, None)
        runner.condition.end_rebuild()
        return None

    def _mismatch(self, checkpoint: Checkpoint) -> str:
        """Return why `checkpoint` does not match this node's log, or "" if it matches."""
        storage = self._storage
        index = checkpoint.applied
        if checkpoint.owner != self._owner():
            return "the stored state belongs to another log"
        if index < storage.latest_snapshot().metadata.index:
            return "the stored state is older than the snapshot"
        if (
            index > storage.last_index()
            or storage.term(index) != checkpoint.term
            or storage.membership().index < checkpoint.membership_index
        ):
            return f"the log does not have entry {index} of the stored state"
        return ""

    def _owner(self) -> bytes:
        """Return the `Checkpoint.owner` of this node."""
        identity = self._storage.identity()
        uid = self._storage.membership().cluster_uid
        ids = identity and (identity.cluster_id, identity.node_id, identity.store_id, uid)
        return blake2b(repr(ids).encode(), digest_size=16).digest()

    async def _resume(
        self, machine: PersistentStateMachine, checkpoint: Checkpoint, sessions: bytes
    ) -> None:
        """Restore the sessions, and open the files."""
        await self._runner.restore_only_sessions(BytesIO(sessions))
        self._is_open = True
        machine.entry_index = checkpoint.applied
        await self._runner.call("resume", machine.resume)

    def on_tick(self) -> None:
        """Wake the applier for damaged files. Transfer the leadership if this node cannot lead.

        Also start the work that the state machine has postponed.
        """
        machine = self._runner.persistent
        if machine is None:
            return
        if not machine.is_usable:
            self._applier.wake()
        if machine.needs_clean_up and (self._cleaning is None or self._cleaning.done()):
            self._cleaning = asyncio.create_task(self._clean_up(machine))
            self._context.background.add(self._cleaning, "clean up the state")
        # The disks of the others can be full, too, although their last probes do not show it yet.
        must_leave = self._state.is_leader and not machine.can_lead and not machine.lack_of_space
        if must_leave and (self._transferring is None or self._transferring.done()):
            transfer = self._transfer
            # If all members have the same problem, a transfer would only fail more calls.
            if ready := set(filter(transfer.is_ready, transfer.active_voters())):
                attempt = transfer.transfer_unless_recent(among=ready)
                self._transferring = asyncio.create_task(attempt)
                self._context.background.add(self._transferring, "transfer leadership")

    async def _clean_up(self, machine: PersistentStateMachine) -> None:
        """Call `clean_up` until its work is done, or a step fails.

        The calls do not take the runner's lock. An `apply` that waits for space holds that lock,
        and these steps can free the space.
        """
        is_stopping = self._runner.is_stopping  # it is set before the call of `close`
        with suppress(StorageError):  # the next tick tries again, or starts the rebuild
            while machine.needs_clean_up and not machine.damage and not is_stopping.is_set():
                await self._context.executors.machine.run(machine.clean_up)

    def check_files(self) -> None:
        """Start the state machine's `check_files`, unless the last call still waits for the thread.

        The call does not take the runner's lock, because it neither reads nor changes the state.
        """
        machine = self._runner.persistent
        if machine is not None and (self._checking is None or self._checking.done()):
            self._checking = self._context.executors.machine.run(machine.check_files)
            self._context.background.add(self._checking, "check the files of the state")

    async def close(self, log_bytes: int) -> None:
        """Close the state machine. Pass it a checkpoint if the next start may use its files.

        Args:
            log_bytes: the size of the entries that were applied since the latest snapshot.
        """
        machine, state, runner = self._runner.persistent, self._state, self._runner
        if machine is None or not self._is_open:
            return
        runner.is_stopping.set()
        data = None
        if runner.condition.may_checkpoint and state.applied:
            # `term` raises if a received snapshot has replaced the log, and is not restored yet.
            # The files are obsolete then, so they get no checkpoint.
            with suppress(StorageError):
                term = self._storage.term(state.applied)
                checkpoint = self._owner(), state.applied, term, state.membership.index, log_bytes
                data = _CHECKPOINT.pack(*checkpoint) + runner.sessions.encode()
        timeout = self._context.config.shutdown_timeout
        if data is not None:
            timeout += machine.size_bytes / _CLOSE_BYTES_PER_SECOND
        try:
            async with asyncio.timeout(timeout):
                await asyncio.shield(self._context.executors.machine.run(machine.close, data))
        except TimeoutError:
            self._context.logger.warning(
                "the state was not closed in time, so the next start may build it again: increase "
                "Config.shutdown_timeout"
            )
        except Exception as error:  # noqa: BLE001 - the storage must still be closed
            self._context.logger.warning(
                "closing the state failed, so the next start may build it again: %r", error
            )
