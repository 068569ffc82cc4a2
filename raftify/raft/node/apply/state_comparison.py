"""StateComparison: detects members whose state machines have diverged."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from raftify.core.types import Entry
from raftify.errors import DeadlineExceeded, QueryFailed, RaftifyError, Rejected, StateDiverged
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.leader.leader_client import LeaderClient
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.wire.records import CompareStates, StateCommand, StateDifference, encode_command

#: Number of comparisons for which this node remembers its digest.
_MAX_DIGESTS: Final = 4
#: Seconds until the leader's snapshot is requested again.
_REQUEST_INTERVAL: Final = 1.0
_CAUSES: Final = (
    "A read has changed the state, or a command or `apply` is not deterministic: typical causes "
    "are the order of a set, clocks, random numbers and different versions of the program. Test a "
    "State class with raftify.testing.check or Node(..., debug=True), and another state machine "
    "with StateMachineSuite"
)


class StateComparison:
    """Compares the digests of all members at a common log index; see `AbstractStateMachine.digest`.

    The leader appends a `CompareStates` entry. Each member computes the digest of its state after
    this entry, and the leader asks for it. If the digests differ, the leader appends a
    `StateDifference` with the correct one, so that members that are down at the moment learn it,
    too.
    """

    def __init__(
        self, context: NodeContext, runner: StateMachineRunner, members: LeaderClient
    ) -> None:
        self._state = context.state
        self._raw = context.raw
        self._members = members
        self._background = context.background
        self._logger = context.logger
        self._interval = context.config.state_check_interval
        self._timeout = context.config.proposal_timeout
        self._runner = runner
        self._executor = context.loop_executor
        self._storage = context.storage
        self._storage_worker = context.executors.storage
        #: Digests by the index of the comparison. They are empty if they could not be computed.
        self._digests: dict[int, bytes] = {}
        self._next_time = float("inf")
        #: The state of this node is wrong, and the leader's snapshot replaces it.
        self._needs_snapshot = False

    # -- on the leader ----------------------------------------------------------------------

    def on_tick(self) -> None:
        """Start a comparison if one is due.

        It is also needed without new entries: a member may have been restarted with a wrong state.
        """
        state, now = self._state, asyncio.get_running_loop().time()
        if not state.is_leader or not self._interval or not self._runner.has_digest:
            self._next_time = now + self._interval
        elif now >= self._next_time:
            self._next_time = now + self._interval
            if state.membership.member_ids() - {state.node_id}:
                self._background.add(
                    asyncio.create_task(self._compare()), "compare the states of the members"
                )

    async def _compare(self) -> None:
        index = await self._append(CompareStates())
        peers = self._state.membership.peers
        found = await asyncio.gather(*(self._ask(i, index) for i in peers))
        digests = {i: digest for i, digest in zip(peers, found, strict=True) if digest}
        if len(set(digests.values())) > 1:
            await self._report(index, digests)

    async def _append(self, command: StateCommand) -> int:
        def propose(future: asyncio.Future[int], _deadline: float) -> None:
            _, index = self._raw.propose_batch([Entry(context=encode_command(command))])
            future.set_result(index)

        return await self._executor.submit(propose, self._timeout)

    async def _ask(self, node_id: int, index: int) -> bytes:
        """Return the digest of a member, or b"" if it does not answer."""
        try:
            async with self._members.connect(node_id) as member:
                return await member.state_digest(index, timeout=self._timeout)
        except RaftifyError as error:
            self._logger.debug("node %d sent no digest of its state: %s", node_id, error)
            return b""

    async def _report(self, index: int, digests: Mapping[int, bytes]) -> None:
        voters = self._state.membership.conf_state.voters
        counts = {
            digest: sum(digests.get(voter) == digest for voter in voters)
            for digest in digests.values()
        }
        correct = max(counts, key=lambda digest: counts[digest])
        has_majority = 2 * counts[correct] > len(voters)
        missing = [voter for voter in voters if voter not in digests]
        is_decided = has_majority or 2 * (counts[correct] + len(missing)) <= len(voters)
        if not has_majority:
            correct = digests.get(self._state.node_id, b"")
        differing = sorted(i for i, digest in digests.items() if digest != correct)
        if has_majority:
            result = f"The nodes {differing} differ from the majority and stop"
        elif is_decided:
            result = f"There is no majority, so the nodes {differing} install the leader's snapshot"
        else:
            result = f"The next comparison decides, because the nodes {missing} did not answer"
        self._logger.error(
            "the state machines differ at index %d: %s. %s. %s",
            index,
            ", ".join(f"node {i} has digest {digests[i].hex()}" for i in sorted(digests)),
            result,
            _CAUSES,
        )
        if correct and is_decided:
            await self._append(StateDifference(index, correct, install_snapshot=not has_majority))

    # -- on each member ---------------------------------------------------------------------

    async def digest_at(self, index: int, *, timeout: float) -> bytes:
        """Return the digest after the comparison at `index`; see `NodeApi.state_digest`."""
        await self._state.wait_until(
            lambda: index in self._digests or self._state.applied > index,
            timeout=timeout,
            what=f"the comparison at index {index}",
        )
        return self._digests.get(index, b"")

    async def apply(self, index: int, command: StateCommand) -> None:
        """Handle a command in the log. The state machine has applied all entries before `index`.

        Raises:
            StateDiverged: the state of this node differs from that of the majority.
        """
        if isinstance(command, CompareStates):
            self._digests[index] = await self._compute(index)
            if len(self._digests) > _MAX_DIGESTS:
                del self._digests[min(self._digests)]
            self._state.notify()
            return
        assert isinstance(command, StateDifference)
        own = self._digests.get(command.index, b"")
        if not own or own == command.digest:
            return
        if command.install_snapshot:
            self._logger.error(
                "the state of node %d differed from the leader's at index %d: it installs the "
                "leader's snapshot",
                self._state.node_id,
                command.index,
            )
            self._needs_snapshot = True
            self._background.add(
                asyncio.create_task(self._replace_state()), "install the leader's snapshot"
            )
            return
        # After a restart, the node must not continue with this state, or even lead with it.
        await self._storage_worker.run(self._storage.invalidate)
        raise StateDiverged(
            f"the state machine of {self._state.label} differed from those of the majority at "
            f"index {command.index}. {_CAUSES}. Correct the program, and start this node again: "
            "with Node, `raftify-cli serve` or Raft.open, it joins with a new id and receives the "
            "state from the others. Otherwise start it with an empty directory",
            index=command.index,
        )

    async def _replace_state(self) -> None:
        """Request the leader's snapshot until it has replaced the state of this node."""
        while self._needs_snapshot and not self._state.is_leader:
            # The request is rejected while there is no leader, or a snapshot is on its way.
            with suppress(Rejected, DeadlineExceeded):
                await self._executor.call(self._raw.request_snapshot, self._timeout)
            await asyncio.sleep(_REQUEST_INTERVAL)

    def on_restored(self) -> None:
        """Record that a snapshot has replaced the state of this node."""
        self._needs_snapshot = False

    async def _compute(self, index: int) -> bytes:
        if not self._runner.has_digest or index < self._runner.stored_index:
            return b""
        try:
            return await self._runner.digest(index)
        except QueryFailed as error:
            if not isinstance(error.__cause__, NotImplementedError):
                self._logger.warning("cannot compare the state of this node: %s", error)
            return b""
