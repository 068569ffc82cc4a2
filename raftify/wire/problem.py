"""Problem: a condition that needs the attention of an operator.

The same record travels from its source to each reader. The sources are a state machine, the checks
of a node, the comparison of the members, and the status of the cluster. The readers are the log,
`raftify-cli`, the console and the Prometheus metrics. A reader decides by the fields, and only
shows the text.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final, Self

#: An age in seconds, with its valid range in a report. A reader converts it to a date, and dates
#: have limits.
Seconds = Annotated[float, -1, 4e9]


class ProblemKind(StrEnum):
    """The subject of a `Problem`. The values appear in the JSON of `raftify-cli status`.

    A later release can add kinds. A client reads an unknown kind as `PROGRAM`, with the unknown
    value in `Problem.name`.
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
    DISK = "disk"
    STORAGE_QUOTA = "storage quota"
    #: Most links of one member are slow or lose messages.
    NETWORK = "network"
    #: One link is slow, loses messages or is cut.
    LINK = "link"
    #: The wall clock of a member differs from the clocks of the other members.
    CLOCK = "clock"

    # The state machine of replicated objects reports these kinds.
    #: The member's `State` class cannot run commands on the stored data. Without a `Problem.name`,
    #: it conflicts with the stored shape, and the member is not ready. With the name "waiting", the
    #: upgrade needs disk space or a majority with one release. With "refused step", a step of the
    #: upgrade has failed, and the text can contain the key of a record.
    SHAPE = "shape"
    #: The leader converts the data for a new release, and commands wait.
    UPGRADE = "upgrade"
    #: The field `Problem.name` is too large for one stored record.
    LARGE_FIELD = "large field"
    #: The command, query or effect `Problem.name` has recently hung, or has ended its process.
    FAILING_CODE = "failing code"
    #: The thread of a call that has exceeded its time limit still runs.
    THREAD = "thread"
    #: The member cannot execute commands. As the leader, it transfers its role.
    COMMANDS = "commands"
    #: The wall clock of the leader is or was wrong, or has jumped.
    TIME_OF_COMMANDS = "time of commands"
    PAUSED_JOBS = "pause of jobs"
    LATE_JOBS = "late jobs"
    #: Jobs need a command or an effect that the member's release lacks.
    CODE_OF_JOBS = "code of jobs"
    DEAD_LETTERS = "dead letters"

    # The status of a cluster derives these kinds from the reports of all members.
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
    #: The number of voters is not the expected one.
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


#: The kinds that a state machine may report. The texts of these problems can quote its data.
KINDS_OF_STATE_MACHINES: Final = frozenset(
    {
        ProblemKind.PROGRAM,
        ProblemKind.SHAPE,
        ProblemKind.UPGRADE,
        ProblemKind.LARGE_FIELD,
        ProblemKind.FAILING_CODE,
        ProblemKind.THREAD,
        ProblemKind.COMMANDS,
        ProblemKind.TIME_OF_COMMANDS,
        ProblemKind.PAUSED_JOBS,
        ProblemKind.LATE_JOBS,
        ProblemKind.CODE_OF_JOBS,
        ProblemKind.DEAD_LETTERS,
    }
)


@dataclass(frozen=True, slots=True)
class Problem:
    """A condition of a node or a cluster that needs the attention of an operator.

    A program creates its problems with `of_program`; see `AbstractStateMachine.problems`.

    Attributes:
        kind: the subject of the problem.
        text: a description for operators. Its wording can change in any release.
        is_warning: the cluster counts as healthy despite this problem.
        node_id: the member that has the problem; None if no single member has it.
        other_id: for a link, the member at the other end.
        seconds: the time since the problem began; None if that is unknown. It is an age, because
            the clock of the reader can differ.
        name: tells problems of one kind apart. It is the name that a program has chosen, or the
            name of a field or a function. In the status of a cluster, it can also be the ends of a
            link, as in "1-3", or the address of a node that is not a member.
        is_degradation: the comparison with other members has found the problem. For example, a
            degraded disk is much slower than the disks of other members, but may still work.
    """

    kind: ProblemKind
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
