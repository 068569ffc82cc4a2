"""ObjectsAddon: connects the commands and functions of this folder to `raftify-cli`.

pyproject.toml names the class in an entry point. Each start of `raftify-cli` imports this module,
so its methods import the replicated objects only when they need them.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftify.concurrency.subprocesses import Startup
from raftify.errors import ConfigError, StorageCorrupted
from raftify.monitoring.addon import Addon, EntryText
from raftify.state_machine import AbstractStateMachine
from raftify.storage import LogReader
from raftify.storage.key_value.interface import Backend
from raftify.wire.problem import Problem
from raftify.wire.report import NodeReport, has_problem
from raftify_objects.cli.call.parser import add_call
from raftify_objects.cli.describe.parser import add_records, add_tables
from raftify_objects.cli.export.parser import add_export
from raftify_objects.cli.jobs.parser import add_jobs, add_work
from raftify_objects.cli.upgrade.check_upgrade import add_check_upgrade
from raftify_objects.problems import ObjectsProblem

if TYPE_CHECKING:
    from raftify.monitoring.cluster_status import ClusterStatus, Observations

_COMMANDS: Final = {
    "call": add_call,
    "jobs": add_jobs,
    "work": add_work,
    "export": add_export,
    "check-upgrade": add_check_upgrade,
    "tables": add_tables,
    "records": add_records,
}
_HELP_TEXTS: Final = {
    "exit codes": ";\n     `check-upgrade`: the check has no result; `call`: a declared exception\n"
    "  4  `call`: the outcome of the command is unknown",
    "serve": " or of a State class",
    "serve details": " Programs call a class with raftify_objects.Client.",
    "serve class": "; raftify_objects:Locks serves only locks",
    "status exit code": ";\n     with --wait, also if commands still wait for an upgrade",
    "status --wait": ", and runs no upgrade",
    "verify": " It checks the records of a State class only after a clean stop. After a crash, the "
    "next start does not use them, and builds them again from the snapshot and the log.",
    "restore": " The jobs of a State class are paused until `jobs resume`.",
}
_METRICS: Final = {
    "jobs_waiting": "Timers and effects that wait or run.",
    "jobs_late": "On the leader: jobs that have been due for 5 s and still wait, up to 1000.",
    "jobs_dead": "Dead letters: jobs that have failed, and wait for an operator.",
    "jobs_paused": "1 while all jobs are paused, after a restore or by an operator.",
    "jobs_function_paused": "1 for each paused command or effect, with labels function and cause.",
}
#: The counts that every node exports, with 0 as the default.
_JOB_COUNTS: Final = ("jobs_waiting", "jobs_late", "jobs_dead", "jobs_paused")


class ObjectsAddon(Addon):
    """The behaviour of the tools with replicated objects."""

    commands = _COMMANDS
    metrics = _METRICS

    def help_text(self, place: str) -> str:
        return _HELP_TEXTS[place]

    def add_serve_options(self, parser: argparse.ArgumentParser) -> None:
        purpose = "pause all jobs, until `jobs resume`"
        parser.add_argument("--pause-jobs", action="store_true", help=purpose)

    def node_factory(
        self, kind: Any, setup: Any, startup: Startup, arguments: argparse.Namespace
    ) -> Callable[..., Any] | None:
        pause_jobs = arguments.pause_jobs
        if isinstance(kind, type) and issubclass(kind, AbstractStateMachine):
            if pause_jobs:
                raise ConfigError("--pause-jobs belongs to a State class: omit it")
            return None
        if sys.platform == "win32":  # the children need the signals and the limits of POSIX
            from raftify_objects.api.node import Node

            return partial(Node, kind, pause_jobs=pause_jobs)
        from raftify_objects.server.node import ServedNode

        return partial(ServedNode, kind, setup=setup, startup=startup, pause_jobs=pause_jobs)

    def prevents_serving(self, problem: Problem) -> bool:
        return problem.kind == ObjectsProblem.SHAPE

    def entry_text(self, log: LogReader | None) -> EntryText:
        from raftify_objects.cli.describe.entries import EntryTexts

        return EntryTexts(log).describe

    def verify(self, directory: Path) -> tuple[dict[str, object], str]:
        from raftify_objects.store.directory import RECORDS_DIRECTORY, RecordDirectory

        records = RecordDirectory(directory / RECORDS_DIRECTORY)
        try:
            has_checked_records = records.verify()
        except StorageCorrupted as error:
            text = f"{error}. The next start repairs this; check the disk"
            raise StorageCorrupted(text) from error
        text = ""
        if records.path.exists() and not has_checked_records:
            text = (
                f"The log in {directory} is valid. The records can be checked only after a clean "
                "stop. After a crash, the next start builds them again from the snapshot and the "
                "log"
            )
        return {"has_checked_records": has_checked_records}, text

    def advice_after_restore(self, directory: Path, backend: Backend | None) -> str:
        from raftify_objects.cli.describe.entries import EntryTexts

        with LogReader.open(directory, backend) as log:
            if not EntryTexts(log).has_records:
                return ""
        return (
            "The jobs of a State class are paused until `raftify-cli jobs resume`. If this cluster "
            "replaces the old one, start the other machines with empty directories. In a drill, "
            "leave them alone, and do not resume the jobs."
        )

    def extend_status(self, status: ClusterStatus, observed: Observations) -> ClusterStatus:
        from raftify_objects.cli.status.cluster import ObjectsStatus

        return ObjectsStatus.of(status, observed)

    def fault_of(self, problem: Problem, observed: Observations, stopping: Collection[int]) -> str:
        """Count only the problems with which a voter cannot run commands.

        A voter whose class cannot use the stored data still stores entries, but cannot replace a
        member that runs commands. So that problem does not count if no stopped member has the
        active release. Otherwise a refused release would prevent the restarts that remove it.
        """
        if problem.kind == ObjectsProblem.SHAPE:
            return "" if _have_other_releases(observed, stopping) else "release"
        if problem.kind == ObjectsProblem.COMMANDS:
            return problem.kind
        if problem.kind in tuple(ObjectsProblem):
            return ""
        return super().fault_of(problem, observed, stopping)

    def slowness_of(self, report: NodeReport) -> str:
        return "has stuck threads" if has_problem(report, ObjectsProblem.THREAD) else ""

    def samples(self, report: NodeReport) -> Iterator[tuple[str, dict[str, str], float]]:
        for name in _JOB_COUNTS:
            yield name, {}, float(report.counts.get(name, 0))
        for key, count in report.counts.items():
            if key.startswith("jobs_function_paused/") and key.count("/") == 2:
                name, cause, function = key.split("/")
                yield name, {"function": function, "cause": cause}, count


def _have_other_releases(observed: Observations, ids: Collection[int]) -> bool:
    """Return True if each of these members is known to lack the active release of its class."""
    from raftify_objects.cli.status.releases import Release

    leader = observed.leader()
    assert leader is not None
    active = Release.of(leader, "data")
    reports = observed.reports()
    releases = [Release.of(reports[i]) if i in reports else None for i in ids]
    return bool(active and releases) and all(each not in (None, active) for each in releases)
