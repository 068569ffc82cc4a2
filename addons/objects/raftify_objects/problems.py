"""The kinds of problems that only replicated objects report, and the log lines for their ends."""

from __future__ import annotations

from enum import StrEnum
from typing import Final


class ObjectsProblem(StrEnum):
    """Further values of `Problem.kind`. A decoded report has them as `str`, so compare with ==."""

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


#: Failing code is no longer reported after some time, so its line must not say that the bug is
#: fixed. An upgrade also ends with a refusal, or with a change of the leader.
_ENDS: Final[dict[str, str]] = {
    ObjectsProblem.FAILING_CODE: "no longer reports `{}`, because it has not failed here recently",
    ObjectsProblem.LARGE_FIELD: "no longer reports the field `{}` as too large",
    ObjectsProblem.UPGRADE: "no longer reports a running upgrade",
}
#: A member also stops reporting these kinds when it loses the leadership, although they remain.
_KINDS_OF_LEADERS: Final = (ObjectsProblem.DEAD_LETTERS, ObjectsProblem.LATE_JOBS)


def describe_end(kind: str, name: str) -> str:
    """Return the log line for the end of a problem, or "" for the usual line of the node."""
    if kind == ObjectsProblem.PAUSED_JOBS:
        return f"no longer reports a pause of {name or 'all jobs'}"
    if kind in _KINDS_OF_LEADERS:
        return f"no longer reports {kind} ({name})" if name else f"no longer reports {kind}"
    return _ENDS.get(kind, "").format(name)
