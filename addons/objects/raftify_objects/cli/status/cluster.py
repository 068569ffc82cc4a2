"""The jobs and the releases of a `State` class, in `raftify-cli status` and in the web console."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final, Self

from raftify.monitoring.cluster_status import ClusterStatus, MemberStatus, Observations, StatusLine
from raftify.wire.problem import Problem
from raftify.wire.report import NodeReport
from raftify_objects.cli.status.releases import DataStatus, Release
from raftify_objects.problems import ObjectsProblem

#: This is no `Problem`. It would never end on Windows, and so hide the other warnings.
_NO_ISOLATION: Final = (
    "members run the State class on threads, so a bug in it can stop several of them. Except "
    "on Windows, `raftify-cli serve` prevents that; see addons/objects/docs/guides/debugging.md"
)


@dataclass(slots=True)
class JobsStatus:
    """The timers and effects of a `State` class; see the metrics in the manual."""

    waiting: int
    late: int
    dead: int
    is_paused: bool
    #: The commands and effects whose jobs are paused, by an operator or after a failure.
    paused_functions: list[str]

    @classmethod
    def of(cls, leader: NodeReport | None) -> JobsStatus | None:
        if leader is None or "jobs_waiting" not in leader.counts:
            return None
        waiting, late, dead, paused = (
            leader.counts.get(f"jobs_{name}", 0) for name in ("waiting", "late", "dead", "paused")
        )
        functions = sorted(
            key.split("/", 2)[-1]
            for key in leader.counts
            if key.startswith("jobs_function_paused/")
        )
        return cls(waiting, late, dead, bool(paused), functions)

    def text(self) -> str:
        """Return the counts and the pauses, or "" if there is nothing to show."""
        if not (self.waiting or self.dead or self.is_paused or self.paused_functions):
            return ""
        text = f"{self.waiting:,} waiting, {self.late:,} late, {self.dead:,} dead"
        if self.is_paused:
            text += ", paused"
        if self.paused_functions:
            text += f"; paused functions: {', '.join(self.paused_functions)}"
        return text


@dataclass(slots=True)
class MemberWithRelease(MemberStatus):
    """The row of a member, with the release of its class."""

    release: Release | None = None

    def release_text(self) -> str | None:
        release = self.release
        return f"v{release.version} {release.shape[:8]}" if release else None


@dataclass(slots=True)
class ObjectsStatus(ClusterStatus):
    """The state of a cluster. `jobs` is None unless the leader answers, and `data` without a class.

    `lacks_isolation` is True if a member that answers runs the code of its class on threads.
    """

    members: list[MemberWithRelease]  # type: ignore[assignment]  # no caller adds a member
    jobs: JobsStatus | None = None
    lacks_isolation: bool = False
    data: DataStatus | None = None

    @classmethod
    def of(cls, status: ClusterStatus, observed: Observations) -> Self:
        reports = observed.reports()
        releases = {i: Release.of(report) for i, report in reports.items()}
        members = [
            MemberWithRelease(**_values(member), release=releases.get(member.node_id))
            for member in status.members
        ]
        return cls(
            **_values(status) | {"members": members},
            jobs=JobsStatus.of(observed.leader()),
            lacks_isolation=any(report.lacks_isolation for report in reports.values()),
            data=DataStatus.of(reports, observed._membership.conf_state.voters),
        )

    def further_lines(self) -> list[StatusLine]:
        lines = ClusterStatus.further_lines(self)
        if self.lacks_isolation and len(self.members) > 1:
            lines.append(StatusLine("note", _NO_ISOLATION, is_in_console=False))
        if self.jobs and (text := self.jobs.text()):
            lines.append(StatusLine("jobs", text))
        if data := self.data:
            text = f"version {data.release.version}, shape {data.release.shape}"
            if data.kept_fields:
                text += f"; kept for a newer release: {', '.join(data.kept_fields)}"
            lines.append(StatusLine("data", text))
            if upgrade := data.next_upgrade:
                style = "bold" if upgrade.has_way_back else "bold yellow"
                lines.append(StatusLine("upgrade", upgrade.text, style))
        return lines

    def has_one_release(self) -> bool:
        active = self.data and self.data.release
        return all(member.release in (None, active) for member in self.members)

    def unfinished_upgrade(self) -> Problem | None:
        """Return the warning of a running upgrade.

        An upgrade can still be refused, so a script must not take it for the end of its deployment.
        """
        for problem in self.problems:
            if problem.kind == ObjectsProblem.UPGRADE:
                return problem
        # A new leader reports the upgrade only when it has the releases of the other voters.
        active = self.data and self.data.release
        for member in self.members:
            if member.node_id == self.leader_id and member.release not in (None, active):
                return Problem(
                    ObjectsProblem.UPGRADE, "the release of the leader is not active yet"
                )
        return None

    def is_waiting_useless(self) -> bool:
        """Return True if all members have one release, and the leader has refused its upgrade.

        No command runs until an installer starts the previous release, so it must learn that at
        once.
        """
        releases = {member.release for member in self.members}
        if self.data is None or len(releases) > 1 or self.data.release in releases:
            return False
        kinds = {problem.kind for problem in self.problems if problem.node_id == self.leader_id}
        # A report still has an earlier refusal in the first second of an upgrade.
        return ObjectsProblem.SHAPE in kinds and ObjectsProblem.UPGRADE not in kinds

    def public_text(self, problem: Problem) -> str:
        if problem.kind == ObjectsProblem.SHAPE and problem.name == "refused step":
            member = self.label(problem.node_id)
            return f"{member} has refused an upgrade, and no record has changed"
        if problem.kind in tuple(ObjectsProblem):
            return ""
        return ClusterStatus.public_text(self, problem)  # `slots` prevents a plain `super()`


def _values(status: ClusterStatus | MemberStatus) -> dict[str, Any]:
    return {each.name: getattr(status, each.name) for each in fields(status)}
