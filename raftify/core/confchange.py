"""Changer, which computes the configuration after a simple or joint membership change.

It does not modify anything. `ProgressTracker.apply_conf` applies the result, so a rejected change
has no effect. Based on thesis section 4.3 and the confchange packages of raft-rs and etcd.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from raftify.core.progress import Configuration, MapChange, MapChangeType, ProgressTracker
from raftify.core.quorum import JointConfig, MajorityConfig
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfState
from raftify.errors import ConfChangeRejected, InvariantViolation


class Changer:
    """Computes new configurations from the current one of a `ProgressTracker`."""

    __slots__ = ("_conf", "_tracked")

    def __init__(self, tracker: ProgressTracker) -> None:
        self._conf = tracker.conf
        self._tracked = tracker.progress.keys()

    def enter_joint(
        self, changes: Iterable[ConfChangeSingle], *, auto_leave: bool
    ) -> tuple[Configuration, MapChange]:
        """Return the joint configuration of the current voters and the voters after `changes`.

        Raises:
            ConfChangeRejected: the configuration is already joint, or has no voter before or after
                the changes.
        """
        builder = self._builder()
        if builder.outgoing:
            raise ConfChangeRejected("config is already joint")
        if not builder.incoming:
            raise ConfChangeRejected("can't make a zero-voter config joint")
        builder.outgoing = frozenset(builder.incoming)
        builder.auto_leave = auto_leave
        builder.apply(changes)
        return builder.finish()

    def leave_joint(self) -> tuple[Configuration, MapChange]:
        """Return the incoming configuration. Nodes in `learners_next` become learners.

        Raises:
            ConfChangeRejected: the configuration is not joint.
        """
        builder = self._builder()
        if not builder.outgoing:
            raise ConfChangeRejected("can't leave a non-joint config")
        builder.learners |= builder.learners_next
        builder.learners_next = set()
        for node_id in sorted(builder.outgoing - builder.incoming - builder.learners):
            builder.untrack(node_id)
        builder.outgoing = frozenset()
        builder.auto_leave = False
        return builder.finish()

    def simple(self, changes: Iterable[ConfChangeSingle]) -> tuple[Configuration, MapChange]:
        """Return the configuration after `changes`, which may add or remove at most one voter.

        The number of learner changes is not limited, because they do not affect the quorum.

        Raises:
            ConfChangeRejected: the configuration is joint, more than one voter changes, or no voter
                would be left.
        """
        builder = self._builder()
        if builder.outgoing:
            raise ConfChangeRejected("can't apply simple config change in joint config")
        builder.apply(changes)
        if len(builder.incoming ^ self._conf.voters.incoming.voters) > 1:
            raise ConfChangeRejected("more than one voter changed without entering joint config")
        return builder.finish()

    def _builder(self) -> _ConfigurationBuilder:
        conf = self._conf
        check_invariants(conf, self._tracked)
        return _ConfigurationBuilder(
            incoming=set(conf.voters.incoming.voters),
            outgoing=conf.voters.outgoing.voters,
            learners=set(conf.learners),
            learners_next=set(conf.learners_next),
            auto_leave=conf.auto_leave,
            tracked=set(self._tracked),
        )


@dataclass(slots=True)
class _ConfigurationBuilder:
    """A mutable configuration, the ids with a `Progress`, and the changes to these ids."""

    incoming: set[int]
    outgoing: frozenset[int]
    learners: set[int]
    learners_next: set[int]
    auto_leave: bool
    tracked: set[int]
    map_change: MapChange = field(default_factory=list)

    def apply(self, changes: Iterable[ConfChangeSingle]) -> None:
        """Apply `changes` in order. They only affect the voters of the incoming half."""
        for change in changes:
            # An application sets the id of a committed change to 0 to cancel it.
            if change.node_id != 0:
                self._apply_single(change.change_type, change.node_id)
        if not self.incoming:
            raise ConfChangeRejected("removed all voters")

    def _apply_single(self, change_type: ConfChangeType, node_id: int) -> None:
        self.incoming.discard(node_id)
        self.learners.discard(node_id)
        self.learners_next.discard(node_id)
        is_outgoing_voter = node_id in self.outgoing
        if change_type is ConfChangeType.ADD_NODE:
            self.incoming.add(node_id)
            self._track(node_id)
        elif change_type is ConfChangeType.ADD_LEARNER_NODE:
            # A voter of the outgoing half becomes a learner when the joint configuration ends.
            (self.learners_next if is_outgoing_voter else self.learners).add(node_id)
            self._track(node_id)
        elif node_id in self.tracked and not is_outgoing_voter:
            # The outgoing half still needs the progress of its voters, so these stay.
            self.untrack(node_id)

    def _track(self, node_id: int) -> None:
        if node_id not in self.tracked:
            self.tracked.add(node_id)
            self.map_change.append((node_id, MapChangeType.ADD))

    def untrack(self, node_id: int) -> None:
        self.tracked.remove(node_id)
        self.map_change.append((node_id, MapChangeType.REMOVE))

    def finish(self) -> tuple[Configuration, MapChange]:
        conf = Configuration(
            voters=JointConfig(
                MajorityConfig(frozenset(self.incoming)), MajorityConfig(self.outgoing)
            ),
            learners=frozenset(self.learners),
            learners_next=frozenset(self.learners_next),
            auto_leave=self.auto_leave,
        )
        check_invariants(conf, self.tracked)
        return conf, self.map_change


def check_invariants(conf: Configuration, tracked: Collection[int]) -> None:
    """Check that `conf` is valid and that all its members are in `tracked`.

    The empty configuration of a new node is valid.

    Raises:
        InvariantViolation: the configuration is invalid, which no valid change can cause.
    """
    for what, ids in (
        ("voter", conf.voters.ids()),
        ("learner", conf.learners),
        ("learners_next", conf.learners_next),
    ):
        _check_empty(ids.difference(tracked), f"no progress for {what}")
    outgoing = conf.voters.outgoing.voters
    _check_empty(conf.learners & outgoing, "both learner and outgoing voter:")
    _check_empty(conf.learners & conf.voters.incoming.voters, "both learner and incoming voter:")
    _check_empty(conf.learners_next - outgoing, "learners_next, but not outgoing voter:")
    if conf.auto_leave and not conf.is_joint:
        raise InvariantViolation("auto_leave is set, but the configuration is not joint")


def _check_empty(ids: frozenset[int], problem: str) -> None:
    if ids:
        raise InvariantViolation(f"{problem} {' '.join(map(str, sorted(ids)))}")


def restore(tracker: ProgressTracker, next_idx: int, conf_state: ConfState) -> None:
    """Set the configuration of `tracker` to `conf_state`, with a new `Progress` for all members.

    Applies regular changes to an empty configuration, so that all their checks apply. The leader
    starts to probe the members at `next_idx`.

    Raises:
        ConfChangeRejected: `conf_state` cannot be reached by valid changes. Nothing is changed.
    """
    restored = ProgressTracker(tracker.max_inflight)
    incoming = [
        *_changes(ConfChangeType.ADD_NODE, conf_state.voters),
        *_changes(ConfChangeType.ADD_LEARNER_NODE, conf_state.learners),
        *_changes(ConfChangeType.ADD_LEARNER_NODE, conf_state.learners_next),
    ]
    simple_changes = incoming
    if conf_state.voters_outgoing:
        simple_changes = _changes(ConfChangeType.ADD_NODE, conf_state.voters_outgoing)
    for change in simple_changes:
        restored.apply_conf(*Changer(restored).simple([change]), next_idx)
    if conf_state.voters_outgoing:
        remove_outgoing = _changes(ConfChangeType.REMOVE_NODE, conf_state.voters_outgoing)
        joint = Changer(restored).enter_joint(
            [*remove_outgoing, *incoming], auto_leave=conf_state.auto_leave
        )
        restored.apply_conf(*joint, next_idx)
    reached = restored.conf.to_conf_state()
    if reached != _normalized(conf_state):
        raise ConfChangeRejected(
            f"invalid configuration {conf_state}; the nearest valid one is {reached}. The snapshot "
            "or the storage that contains it is corrupted"
        )
    tracker.conf = restored.conf
    tracker.progress.clear()
    tracker.progress.update(restored.progress)


def _changes(change_type: ConfChangeType, node_ids: Iterable[int]) -> list[ConfChangeSingle]:
    return [ConfChangeSingle(change_type, node_id) for node_id in node_ids]


def _normalized(conf_state: ConfState) -> ConfState:
    return ConfState(
        voters=tuple(sorted(set(conf_state.voters))),
        learners=tuple(sorted(set(conf_state.learners))),
        voters_outgoing=tuple(sorted(set(conf_state.voters_outgoing))),
        learners_next=tuple(sorted(set(conf_state.learners_next))),
        auto_leave=conf_state.auto_leave,
    )
