"""Types for the membership and its changes. `raftify.core.types` exports them.

This module is not compiled, because programs create these values. A compiled class would raise
TypeError for an invalid field, before the call that receives it can raise ConfigError.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum


class ConfChangeType(IntEnum):
    """The change of one node: add a voter, remove the node, or add a learner.

    ADD_NODE also promotes a learner, and ADD_LEARNER_NODE also demotes a voter.
    """

    ADD_NODE = 0
    REMOVE_NODE = 1
    ADD_LEARNER_NODE = 2


class ConfChangeTransition(IntEnum):
    """Whether a membership change uses a joint configuration, and how it ends (thesis section 4.3).

    AUTO uses a joint configuration if the change has more than one step, and leaves it
    automatically. IMPLICIT always uses one, and leaves it automatically. EXPLICIT always uses one,
    which remains until a ConfChangeV2 without changes is proposed.
    """

    AUTO = 0
    IMPLICIT = 1
    EXPLICIT = 2


@dataclass(slots=True)
class ConfState:
    """The membership at some index. It is joint while `voters_outgoing` is not empty.

    `learners_next` are outgoing voters that become learners when the joint configuration ends.
    `auto_leave` requests that the leader ends it automatically.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(slots=True)
class ConfChangeSingle:
    """The change of one node in a ConfChangeV2."""

    change_type: ConfChangeType = ConfChangeType.ADD_NODE
    node_id: int = 0


@dataclass(slots=True)
class ConfChange:
    """A change of one node, in the original encoding. New code uses ConfChangeV2."""

    id: int = 0
    change_type: ConfChangeType = ConfChangeType.ADD_NODE
    node_id: int = 0
    context: bytes = b""


@dataclass(slots=True)
class ConfChangeV2:
    """A change of any number of nodes. Several changes use a joint configuration.

    An empty change leaves the joint configuration (thesis section 4.3).
    """

    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    changes: tuple[ConfChangeSingle, ...] = ()
    context: bytes = b""
