"""Problem: a condition that needs the attention of an operator.

The same record travels from its source to each reader. The sources are a state machine, the checks
of a node, the comparison of the members, and the status of the cluster. The readers are the log,
`raftify-cli`, the console and the Prometheus metrics. A reader decides by the fields, and only
shows the text.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Self

#: An age in seconds, with its valid range in a report. A reader converts it to a date, and dates
#: have limits.
Seconds = Annotated[float, -1, 4e9]


class ProblemKind(StrEnum):
    """The subject of a `Problem`. The values appear in the JSON of `raftify-cli status`.

    A later release can have further kinds. `Problem.kind` is then a plain `str`.
    """

    #: A problem that the program has defined. `Problem.name` says which one.
    PROGRAM = "program"

    # A node finds these kinds.
    #: The node has had no leader for several election timeouts.
    LEADER = "leader"
    #: The leader gets no response from the member `Problem.node_id`.
    SILENT_MEMBER = "silent member"
    EVENT_LOOP = "event loop"
    #: A call of the state machine does not return, or the state is not usable.
    STATE_MACHINE = "state machine"
    #: The method or callback `Problem.name` has recently failed or was slow. The node still works.
    METHOD = "method"
    #: `apply` has raised an exception or, with the name "migrate", the switch of a release has.
    FAILED_ENTRY = "failed entry"
    #: The state differs from the leader's. With the name "start" or "undo", it differs from the
    #: node's own earlier state. With "agreement", several members differ in the same way.
    DIGEST = "digest"
    #: A member has another release than the cluster, and the switch waits for other members.
    MIXED_RELEASES = "mixed releases"
    DISK = "disk"
    STORAGE_QUOTA = "storage quota"
    #: Most links of one member are slow or lose messages.
    NETWORK = "network"
    #: One link is slow, loses messages or is cut.
    LINK = "link"
    #: The wall clock of a member differs from the clocks of the other members.
    CLOCK = "clock"

    # The status of a cluster derives these kinds from the reports of all members.
    #: No leader is known. With the name "majority", the caller finds too few voters to elect one.
    NO_LEADER = "no leader"
    #: A member does not answer the caller, and nothing shows that the member runs.
    NO_ANSWER = "no answer"
    #: A member works in the cluster, but the caller cannot reach it.
    UNREACHABLE = "unreachable"
    #: A member runs, but messages between it and the leader, or another voter, are lost.
    NO_CONTACT = "no contact"
    NOT_RUNNING = "not running"
    BEHIND = "behind"
    JOINING = "joining"
    #: The configuration is joint.
    JOINT = "joint"
    #: The number of voters is not the expected one. With the name "redundancy", it is a warning
    #: that the cluster tolerates no failure.
    VOTERS = "voters"
    OTHER_CLUSTER = "other cluster"
    #: The nodes and the caller have different secrets or certificates.
    REJECTED = "rejected"
    INSECURE = "insecure"
    #: The last snapshot of a member has failed.
    SNAPSHOT = "snapshot"
    #: The certificate of a member expires soon.
    CERTIFICATE = "certificate"
    CERTIFICATE_EXPIRED = "certificate expired"
    #: All members are slow, so none of them is degraded.
    SLOW_CLUSTER = "slow cluster"


@dataclass(frozen=True, slots=True)
class Problem:
    """A condition of a node or a cluster that needs the attention of an operator.

    A program creates its problems with `of_program`; see `AbstractStateMachine.problems`.

    Attributes:
        kind: the subject of the problem: a `ProblemKind`, or the text of an unknown kind.
        text: a description for operators. Its wording can change in any release.
        is_warning: the cluster counts as healthy despite this problem.
        node_id: the member that has the problem; None if no single member has it.
        other_id: for a link, the member at the other end.
        seconds: the time since the problem began; None if that is unknown. It is an age, because
            the clock of the reader can differ. A warning of a failed entry, of a method or of a
            blocked event loop has the time since its last occurrence.
        name: tells problems of one kind apart. It is the name that a program has chosen.
            In the status of a cluster, it can also be the ends of a
            link, as in "1-3", or the address of a node that is not a member.
        is_degradation: the comparison with other members has found the problem. For example, a
            degraded disk is much slower than the disks of other members, but may still work.
    """

    kind: str
    text: str
    is_warning: bool = False
    node_id: int | None = None
    other_id: int | None = None
    seconds: Seconds | None = None
    name: str = ""
    is_degradation: bool = False

    @classmethod
    def of_program(cls, name: str, text: str, *, is_warning: bool = False) -> Self:
        """Return a problem of the program. `name` is its short subject, such as "cache"."""
        return cls(ProblemKind.PROGRAM, text, is_warning, name=name)


def is_of_state_machine(problem: Problem) -> bool:
    """Return True unless raftify itself has found `problem`. Its text can then quote data."""
    return problem.kind is ProblemKind.PROGRAM or not isinstance(problem.kind, ProblemKind)
