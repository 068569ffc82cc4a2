"""RaftConfig, the settings of the Raft algorithm: those of raft-rs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields
from enum import IntEnum

from raftify.core.types import INVALID_ID, NO_LIMIT
from raftify.errors import ConfigError

_MIB = 1 << 20


class ReadOnlyOption(IntEnum):
    """How a leader confirms that it is still the leader before it answers a read."""

    #: Confirm leadership with a round of heartbeats. This is safe with any clock behavior.
    SAFE = 0
    #: Rely on the leader lease: a quorum has responded within the election timeout. This saves the
    #: heartbeats, but reads can return stale data if the process is frozen, clocks drift or the
    #: leader is partitioned for longer than an election timeout, because the leader detects a lost
    #: quorum only at the end of the next election timeout. So a node refuses this option, and
    #: only a direct user of `RawNode` can choose it.
    LEASE_BASED = 1


@dataclass(slots=True)
class RaftConfig:
    """Settings of one RawNode. `validate` checks them; RawNode calls it.

    Durations are in ticks. Sizes are in bytes of encoded entries; `NO_LIMIT` disables a limit.
    Safety features and size limits that raft-rs disables by default are enabled here (check_quorum,
    pre_vote, the size limits).

    Attributes:
        id: id of this node. It must not be 0, and must be unique in the cluster, including removed
            nodes.
        election_tick: a follower starts an election after this time without a message from the
            leader. A higher value tolerates longer delays, but a failover takes longer.
        heartbeat_tick: interval between the heartbeats of a leader. Keep it at about a tenth of
            `election_tick`, so that a few lost heartbeats cause no election.
        applied: last index that the state machine has applied. Set it on a restart, so that entries
            up to it are not delivered again.
        max_size_per_msg: maximum size of the entries in one append message. 0 sends one entry per
            message.
        max_inflight_msgs: maximum number of unacknowledged append messages to one follower. It also
            limits the reads that wait for the first commit of a new leader.
        check_quorum: a leader without contact to a quorum for one election timeout steps down
            (thesis section 6.2). Nodes that have a leader ignore vote requests (thesis section
            4.2.3). Without it, a leader that has missed a membership change can lead forever
            without a commit. A node refuses False.
        pre_vote: hold a pre-vote before increasing the term (thesis section 9.6). Without it, a
            node that returns can depose the leader. A node refuses False.
        min_election_tick, max_election_tick: the randomized election timeout is in
            [min_election_tick, max_election_tick). 0 means `election_tick` for the minimum, and
            twice that for the maximum. A node narrows that default to a fifth above the minimum.
        read_only_option: how the leader confirms that it may serve reads. `LEASE_BASED` saves a
            round trip, but can return stale data. See docs/guide/calls.md.
        skip_bcast_commit: do not send a new commit index immediately, but with the next append or
            heartbeat. `Raft` always turns it on, and sends a heartbeat when it becomes idle.
        batch_append: add new entries to an append message that is still queued.
        priority: if two logs are equally up to date, a node rejects candidates with a lower
            priority than its own. `Raft` also prefers a high priority in a transfer, and its
            leader transfers leadership to a higher priority if its own is negative.
        max_uncommitted_size: maximum size of uncommitted proposals at the leader. Further proposals
            are dropped.
        max_committed_size_per_ready: maximum size of the committed entries in one Ready.
        max_apply_unpersisted_log_limit: number of committed entries that a leader may apply before
            it has persisted them.
        disable_proposal_forwarding: a follower drops proposals instead of forwarding them to the
            leader.
    """

    id: int = 0
    election_tick: int = 10
    heartbeat_tick: int = 1
    applied: int = 0
    max_size_per_msg: int = _MIB
    max_inflight_msgs: int = 256
    check_quorum: bool = True
    pre_vote: bool = True
    min_election_tick: int = 0
    max_election_tick: int = 0
    read_only_option: ReadOnlyOption = ReadOnlyOption.SAFE
    skip_bcast_commit: bool = False
    batch_append: bool = False
    priority: int = 0
    max_uncommitted_size: int = 64 * _MIB
    max_committed_size_per_ready: int = _MIB
    max_apply_unpersisted_log_limit: int = 0
    disable_proposal_forwarding: bool = False

    def election_tick_range(self) -> tuple[int, int]:
        """Return the range of the randomized election timeout. The upper bound is excluded."""
        return (
            self.min_election_tick or self.election_tick,
            self.max_election_tick or 2 * self.election_tick,
        )

    def validate(self) -> None:
        """Check all settings.

        Raises:
            ConfigError: lists all invalid settings.
        """
        problems = list(self._type_errors()) or list(self._value_errors())
        if problems:
            raise ConfigError("invalid raft configuration: " + "; ".join(problems))

    def _type_errors(self) -> Iterator[str]:
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name == "read_only_option":
                if not isinstance(value, ReadOnlyOption):
                    # A plain int equals the option, but the core compares with `is`.
                    yield f"read_only_option must be a ReadOnlyOption, not {value!r:.60}"
            elif isinstance(field.default, bool):
                if not isinstance(value, bool):
                    yield f"{field.name} must be True or False, not {value!r:.60}"
            elif isinstance(value, bool) or not isinstance(value, int):
                yield f"{field.name} must be an integer, not {value!r:.60}"
            elif abs(value) > NO_LIMIT:
                yield f"{field.name} must not be above NO_LIMIT"

    def _value_errors(self) -> Iterator[str]:
        if self.id == INVALID_ID:
            yield "id must not be 0"
        if not -(1 << 63) <= self.priority < 1 << 63:
            yield "priority must fit into a signed integer of 64 bits"
        for name in (
            "id",
            "applied",
            "max_size_per_msg",
            "max_committed_size_per_ready",
            "max_apply_unpersisted_log_limit",
        ):
            if getattr(self, name) < 0:
                yield f"{name} must not be negative"
        if self.heartbeat_tick <= 0:
            yield "heartbeat_tick must be greater than 0"
        if self.election_tick <= self.heartbeat_tick:
            yield "election_tick must be greater than heartbeat_tick"
        low, high = self.election_tick_range()
        if low < self.election_tick:
            yield f"min_election_tick {low} must not be less than election_tick"
        if low >= high:
            yield f"min_election_tick {low} must be less than max_election_tick {high}"
        if self.max_inflight_msgs <= 0:
            yield "max_inflight_msgs must be greater than 0"
        if self.read_only_option is ReadOnlyOption.LEASE_BASED and not self.check_quorum:
            yield "read_only_option LEASE_BASED needs check_quorum"
        if self.max_uncommitted_size < self.max_size_per_msg:
            yield "max_uncommitted_size must not be less than max_size_per_msg"
