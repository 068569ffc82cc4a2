"""Derives the releases of a `State` class, and the next upgrade, from the reports of the members.

Only a member knows what its release will do with the stored data, and only the status sees all
members. So each member reports its plan as counts (`raftify_objects/leader/shapes.py`), and this
module compares them. For example, two of three voters have version 2, and report that they convert
`prices`. The third one has the stored shape. The status then says that its restart converts
`prices`, with no way back.

Invariants:

- The upgrade begins when the last voter with the stored shape stops. After that, it is no longer
  the next one: the leader reports its progress or its refusal as a problem.
- The names in a report are not trusted. The status has them as printable lines of a limited length.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from raftify.errors.text import short_line
from raftify.wire.report import NodeReport

_MAX_NAME_BYTES: Final = 200
#: A text names at most this number of fields in one list.
_MAX_NAMES: Final = 10


@dataclass(slots=True, frozen=True)
class Release:
    """The `version` of a `State` class, and the name of its shape."""

    version: int
    shape: str

    @classmethod
    def of(cls, report: NodeReport, owner: str = "release") -> Release | None:
        """Return the release of a member, or with "data" that of its stored data."""
        counts = report.counts
        if f"{owner}_version" not in counts:
            return None
        return cls(counts[f"{owner}_version"], f"{counts.get(f'{owner}_shape', 0):016x}")


@dataclass(slots=True)
class NextUpgrade:
    """What happens when the last voter with the stored shape stops.

    Attributes:
        restarts: the number of these voters, among the members that answer.
        converts, drops: the stored names of the fields.
        has_pause: commands wait for passes over the records.
        has_way_back: the version stays, so the active release can be installed again. A record
            with a value that it cannot hold still prevents that.
        text: all of this in one sentence.
    """

    release: Release
    restarts: int
    converts: list[str]
    drops: list[str]
    has_pause: bool
    has_way_back: bool
    text: str = ""


@dataclass(slots=True)
class DataStatus:
    """The stored data of a `State` class.

    Attributes:
        release: the active one.
        kept_fields: the paths of the stored fields that it lacks, after a rollback.
    """

    release: Release
    kept_fields: list[str]
    next_upgrade: NextUpgrade | None

    @classmethod
    def of(cls, reports: Mapping[int, NodeReport], voters: Collection[int]) -> DataStatus | None:
        newest = max(reports.values(), key=lambda report: report.applied, default=None)
        release = None if newest is None else Release.of(newest, "data")
        if release is None:
            return None
        # The plan of a member that lags can start from an earlier shape.
        current = [report for report in reports.values() if Release.of(report, "data") == release]
        kept = {name for report in current for name in _names(report, "data_kept")}
        of_voters = [report for report in current if report.node_id in voters]
        return cls(release, sorted(kept), _next_upgrade(release, of_voters))


def _next_upgrade(active: Release, voters: list[NodeReport]) -> NextUpgrade | None:
    """Return the upgrade of the release that most of the other voters have, or None."""
    restarts = sum(Release.of(report) == active for report in voters)
    waiting = [report for report in voters if "upgrade_passes" in report.counts]
    releases = Counter(Release.of(report) for report in waiting)
    others = [release for release, _ in releases.most_common() if release and release != active]
    if not restarts or not others:
        return None
    report = next(report for report in waiting if Release.of(report) == others[0])
    upgrade = NextUpgrade(
        others[0],
        restarts,
        _names(report, "upgrade_converts"),
        _names(report, "upgrade_drops"),
        has_pause=report.counts["upgrade_passes"] > 0,
        has_way_back=others[0].version == active.version,
    )
    upgrade.text = _describe(upgrade)
    return upgrade


def _describe(upgrade: NextUpgrade) -> str:
    actions = [
        f"{verb} {_listed(names)}"
        for verb, names in (("converts", upgrade.converts), ("drops", upgrade.drops))
        if names
    ]
    release = upgrade.release
    action = " and ".join(actions) or f"activates version {release.version}, shape {release.shape}"
    when = "the next restart"
    if upgrade.restarts > 1:
        when = f"the last of the next {upgrade.restarts} restarts"
    text = f"{when} {action}"
    if not upgrade.has_way_back:
        text += ", with no way back: take a backup first"
    return f"{text}. Commands wait meanwhile" if upgrade.has_pause else text


def _listed(names: list[str]) -> str:
    text = ", ".join(f"`{name}`" for name in names[:_MAX_NAMES])
    return f"{text} and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else text


def _names(report: NodeReport, kind: str) -> list[str]:
    """Return the names in the counts of a kind, such as "prices" for "upgrade_converts/prices"."""
    keys = (key for key in report.counts if key.startswith(f"{kind}/"))
    return sorted(short_line(key[len(kind) + 1 :], _MAX_NAME_BYTES) for key in keys)
