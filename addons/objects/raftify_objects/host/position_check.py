"""PositionCheck: a member compares its position with others before it serves (decision 23).

The leader of a `State` class computes each entry on its own state, and the members reject an entry
that was computed on another state. If a bad disk has given the leader an old state, it would accept
and acknowledge entries that all other members reject. These writes would be lost at its repair. A
digest would find this too late, because it reads all data. So the members compare only
`PersistentStateMachine.position`, which identifies the last entry that has changed the state.

Example: node 3 wins term 5, and appends `CompareStates` for positions as entry 8. It applies the
entry, and asks the other voters for their positions after it. As soon as a majority has the same
position, node 3 appends that position as `CorrectState`. If it is its own, node 3 is *confirmed*.
Otherwise it transfers its leadership and installs a snapshot, as after a comparison of digests.
`HashCheck.judge` also decides the cases without a majority.

The leader repeats the check after a rebuild of its state, and when a member has *disputed* an
entry (`PersistentStateMachine.disputed_index`). Such a member sets `Message.disputes_state` in its
responses until a comparison has judged its state.

A slow `apply` on one member must not stop a cluster in which another member is down. So the leader
is also confirmed if too few voters answer in time, provided that no answer differs, no member
disputes an entry, and its position was verified earlier (`StateCondition.is_position_verified`).
A leader that has only loaded its position waits, because that position can be old.

A follower can load an old position, too, and would answer reads with old values until the next
write. So a linearizable read of a position that is not verified first asks the leader for its
position (`verify`). This needs no entry and no third member. If the two differ, the follower begins
a dispute, and the read waits for the result of the check above.

Invariants:

- A linearizable read waits until the position is verified.
- A leader that is not confirmed gives no read index. So it answers no linearizable read, and does
  not call `on_leader_change`. `Leadership.is_confirmed` is False.
- A state machine without a position is always confirmed, and this module appends nothing for it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftify.errors import DeadlineExceeded, NodeStopped, RaftifyError
from raftify.node.apply.hash_check import HashCheck
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.context import NodeContext
from raftify.node.leader_client import LeaderClient
from raftify.wire.records import CompareStates, CorrectState

#: The leader waits for this many election timeouts for the positions of the voters. If it needs a
#: majority of answers, it waits for `Config.proposal_timeout` in addition.
_ELECTION_TIMEOUTS: Final = 2


class PositionCheck:
    """Compares the positions of the voters for a leader, and a loaded position for a read."""

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        hash_check: HashCheck,
        leader: LeaderClient,
    ) -> None:
        self._context = context
        self._config = context.config
        self._state = context.state
        self._condition = runner.condition
        self._hash_check = hash_check
        self._leader = leader
        self._machine = runner.persistent
        self.is_enabled = runner.persistent is not None and bool(runner.persistent.position)
        #: The last entry of the last check. A member that has applied it and still disputes needs
        #: another check.
        self._checked_index = 0

    # -- before a read ----------------------------------------------------------------------

    async def verify(self, deadline: float) -> None:
        """Wait until the state may be read and its position is verified. Usually both are true.

        Args:
            deadline: a time of the event loop.
        """
        condition = self._condition
        while self.is_enabled and not (condition.may_read and condition.is_position_verified):
            if condition.may_read:
                await self._compare_with_leader(deadline)
            else:
                await self._state.wait_until(
                    lambda: condition.may_read,
                    timeout=_seconds_until(deadline),
                    what="the repair of this node's state",
                )

    async def _compare_with_leader(self, deadline: float) -> None:
        """Verify or dispute the loaded position, unless the state changes meanwhile.

        The leader's position belongs to an index between this node's applied index before the
        request and the read index after it. If this node has one position in that whole range, both
        must be equal. Otherwise it has accepted an entry, or has loaded another state.
        """
        state = self._state
        condition = self._condition
        applied = state.applied
        loads = condition.loads
        position = await self._leader.call(
            lambda leader, seconds: leader.state_digest(applied, timeout=seconds, is_position=True),
            timeout=_seconds_until(deadline),
            what="the comparison of this node's state",
        )
        if position != self._position():
            index = await self._leader.read_index(_seconds_until(deadline))
            await state.wait_for_applied(index, timeout=_seconds_until(deadline))
        # The state machine's thread can accept an entry at any moment, so the order matters: `own`
        # is the loaded position if the position is still not verified afterwards.
        own = self._position()
        if condition.loads != loads or condition.is_position_verified or not condition.may_read:
            return
        if own == position:
            condition.verify_position()
        else:
            self._hash_check.dispute_position()

    def _position(self) -> bytes:
        return b"" if self._machine is None else self._machine.position

    # -- on the leader ----------------------------------------------------------------------

    async def leader_position(self, index: int, *, timeout: float) -> bytes:
        """Return the position when this leader is confirmed, and has applied at least `index`.

        Raises:
            NotLeader: this node does not lead, or loses its role before.
        """
        state = self._state
        term = state.term

        def is_ready() -> bool:
            return self.is_confirmed and self._condition.may_read and state.applied >= index

        await state.wait_until(
            lambda: is_ready() or not self._leads(term),
            timeout=timeout,
            what="the position of the leader's state",
        )
        if not self._leads(term):
            raise self._context.loop_executor.not_leader()
        return self._position()

    @property
    def is_confirmed(self) -> bool:
        """True if this node may serve as the leader of the current term."""
        if not self.is_enabled:
            return True
        is_checked = self._condition.confirmed_term == self._state.term
        return is_checked and self._last_dispute() < self._checked_index

    def _last_dispute(self) -> int:
        """Return the highest applied index of the members that dispute an entry, or -1."""
        if self._condition.is_disputed:
            return self._state.applied
        disputes = self._context.activity.disputes
        if not disputes:  # optimized: a leader gets here several times for each entry
            return -1
        members = self._state.membership.peers
        return max((applied for i, applied in disputes.items() if i in members), default=-1)

    async def wait_until_confirmed(self, *, timeout: float) -> None:
        """Wait until this leader is confirmed. Raise NotLeader if it loses its role before."""
        state = self._state
        term = state.term
        await state.wait_until(
            lambda: self.is_confirmed or not self._leads(term),
            timeout=timeout,
            what="the comparison of the leader's state with those of the other voters",
        )
        if not self._leads(term):
            raise self._context.loop_executor.not_leader()

    def _leads(self, term: int) -> bool:
        return self._state.is_leader and self._state.term == term

    async def run(self) -> None:
        """Run each check that is needed, until cancelled."""
        state = self._state
        condition = self._condition
        with suppress(NodeStopped):
            while True:
                await state.wait_forever_until(
                    lambda: state.is_leader and not self.is_confirmed and not condition.damage
                )
                try:
                    await self._check(state.term)
                except RaftifyError as error:
                    self._context.logger.debug("the positions were not compared: %s", error)
                    await asyncio.sleep(self._config.tick_interval)

    async def _check(self, term: int) -> None:
        """Compare the positions once, and confirm this leader if the result allows it."""
        state = self._state
        hash_check = self._hash_check
        self._condition.confirmed_term = 0
        if len(state.membership.peers) == 1 and not self._condition.is_disputed:
            self._confirm(term, state.applied)
            return
        index = await hash_check.append(CompareStates(is_position=True))
        await self._wait_for_applied(term, index)
        own = await hash_check.digest_at(index, timeout=self._config.proposal_timeout)
        if not own or not self._leads(term):
            return
        positions = await self._collect(index, own)
        if not self._leads(term):
            return
        result = hash_check.judge(index, positions, is_position=True)
        if result is not None:
            index = await hash_check.append(result)
            if isinstance(result, CorrectState) and result.digest == own:
                self._confirm(term, index)
            # The next check must not begin before this node has reacted to the result.
            await self._wait_for_applied(term, index)
        elif self._needs_majority(positions):
            self._context.logger.warning(
                "%s waits for a comparison of its state, and serves nothing meanwhile: too few "
                "voters have applied entry %d",
                state.label, index,
            )  # fmt: skip
        else:
            self._context.logger.warning(
                "%s leads without a comparison of its state: too few voters have applied entry %d",
                state.label, index,
            )  # fmt: skip
            self._confirm(term, index)

    def _needs_majority(self, positions: dict[int, bytes]) -> bool:
        """Return True if this leader's state may be wrong, so that it must wait for the voters."""
        has_difference = len({*positions.values()}) > 1 or self._last_dispute() >= 0
        return has_difference or not self._condition.is_position_verified

    async def _wait_for_applied(self, term: int, index: int) -> None:
        """Wait until this node has applied entry `index`, or no longer leads in `term`."""
        state = self._state
        await state.wait_forever_until(lambda: state.applied >= index or not self._leads(term))

    def _confirm(self, term: int, index: int) -> None:
        self._condition.confirmed_term = term
        self._checked_index = index
        self._state.notify()

    async def _collect(self, index: int, own: bytes) -> dict[int, bytes]:
        """Return the positions at `index` by voter, as soon as a majority has the same one."""
        state = self._state
        config = self._config
        hash_check = self._hash_check
        term = state.term
        positions = {state.node_id: own}
        others = [i for i in state.membership.conf_state.voters if i != state.node_id]

        async def ask(node_id: int) -> None:
            while not (position := await hash_check.ask(node_id, index)):  # noqa: ASYNC110 - a retry
                await asyncio.sleep(config.tick_interval)
            positions[node_id] = position
            state.notify()

        def is_complete() -> bool:
            # A voter that is down will not answer, and the cluster serves nothing during this wait.
            is_down = self._context.activity.is_inactive
            have_all_answered = all(i in positions or is_down(i) for i in others)
            has_majority = bool(hash_check.majority_of(positions))
            return have_all_answered or has_majority or not self._leads(term)

        async def wait(seconds: float) -> None:
            with suppress(DeadlineExceeded):
                await state.wait_until(is_complete, timeout=seconds, what="the answers")

        tasks = [asyncio.create_task(ask(i)) for i in others]
        for task in tasks:
            self._context.background.add(task, "ask for the position of a voter")
        try:
            await wait(_ELECTION_TIMEOUTS * config.election_timeout)
            if self._needs_majority(positions):
                await wait(config.proposal_timeout)
        finally:
            for task in tasks:
                task.cancel()
        return positions


def _seconds_until(deadline: float) -> float:
    return max(deadline - asyncio.get_running_loop().time(), 0)
