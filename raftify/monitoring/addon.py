"""Addon: the one place at which an add-on takes part in `raftify-cli` and in the monitoring.

There is one `raftify-cli`, so that the same runbooks and deployment files serve each cluster. The
tools call the methods of `Addon`. An installed add-on names a subclass in the entry point group
`raftify.addon`. The only add-on is `raftify-objects`.

A tool without the add-on can still meet a cluster or a directory of the add-on. It then must not
approve what it cannot check. So the defaults refuse in these cases, and name the add-on.

This class is private, like `node/extension.py`. Each start of `raftify-cli` loads the subclass, so
its module must import slow dependencies only in the method that needs them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from raftify.concurrency.subprocesses import Startup
from raftify.errors import ConfigError
from raftify.storage import LogReader
from raftify.storage.key_value.interface import Backend
from raftify.version import VERSION
from raftify.wire.problem import Problem
from raftify.wire.report import NodeReport

if TYPE_CHECKING:
    from raftify.monitoring.cluster_status import ClusterStatus, Observations

#: The import name of the add-on.
ADDON_PACKAGE: Final = "raftify_objects"
#: The add-on is not in a package index. Another package could have its name there.
_INSTALL: Final = f"in a checkout of raftify {VERSION}, run `pip install ./addons/objects`"
#: The add-on writes this file into a data directory at a clean stop. It has checksums.
_CHECKSUM_FILE: Final = "records/CLEAN"

#: Takes a proposal and a maximum length. Returns its text, or None if the format is unknown.
EntryText = Callable[[bytes, int | None], str | None]


class Addon:
    """The behaviour of the tools without an add-on."""

    # -- the parser -------------------------------------------------------------------------

    #: The add-on's function for each command that the parser asks for; see `add_from_addon`.
    commands: Mapping[str, Callable[[Any], None]] = MappingProxyType({})

    def help_text(self, place: str) -> str:
        """Return the words that follow the help text at `place`."""
        return ""

    # -- `serve` ----------------------------------------------------------------------------

    def add_serve_options(self, parser: argparse.ArgumentParser) -> None:
        """Add further options to `serve`."""

    def node_factory(
        self, kind: Any, setup: Any, startup: Startup, arguments: argparse.Namespace
    ) -> Callable[..., Any] | None:
        """Return what `serve` calls instead of `Raft.open` for the class `kind`, or None."""
        return None

    def prevents_serving(self, problem: Problem) -> bool:
        """Return True if a node that has started with `problem` must not say that it serves."""
        return False

    # -- data directories -------------------------------------------------------------------

    def entry_text(self, log: LogReader | None) -> EntryText:
        """Return the function that describes the proposals in `log`, or in an archive for None."""
        return lambda _data, _max_length: None

    def verify(self, directory: Path) -> tuple[dict[str, object], str]:
        """Check the files beside a valid log. Return further JSON fields, and another text or "".

        Raises:
            StorageCorrupted: a file is damaged.
        """
        if (directory / _CHECKSUM_FILE).exists():
            raise missing_addon(f"the log in {directory} is valid, but the check of its other data")
        if (directory / _CHECKSUM_FILE).parent.exists():
            return {}, f"The log in {directory} is valid. The data of the add-on was not checked"
        return {}, ""

    def advice_after_restore(self, directory: Path, backend: Backend | None) -> str:
        """Return the next steps for a restored directory, or "" for the usual ones."""
        return ""

    # -- running clusters -------------------------------------------------------------------

    def extend_status(self, status: ClusterStatus, observed: Observations) -> ClusterStatus:
        """Return `status`, or an object of a subclass with further fields and lines."""
        return status

    def fault_of(self, problem: Problem, observed: Observations, stopping: Collection[int]) -> str:
        """For `member can-stop`: return the subject of a problem that counts, and otherwise "".

        Args:
            problem: a remaining voter reports it, and its kind is no `ProblemKind`.
            stopping: the members that stop without being removed.
        """
        return "" if problem.is_warning else problem.kind

    def slowness_of(self, report: NodeReport) -> str:
        """For `member can-stop`: return why a working voter can delay the writes, or ""."""
        return ""

    #: The help texts of further Prometheus metrics, as in `prometheus.METRICS`.
    metrics: Mapping[str, str] = MappingProxyType({})

    def samples(self, report: NodeReport) -> Iterable[tuple[str, dict[str, str], float]]:
        """Return the name, further labels and the value of each sample of `metrics`."""
        return ()


@cache
def load_addon() -> Addon:
    """Return the installed add-on, or an object with the defaults.

    Raises:
        ConfigError: the add-on has another version than raftify, or cannot be imported.
    """
    entry = next(iter(entry_points(group="raftify.addon")), None)
    if entry is None:
        return Addon()
    assert entry.dist is not None
    name = f"the add-on {entry.dist.name} {entry.dist.version}"
    advice = f"uninstall it, or {_INSTALL}"
    if entry.dist.version != VERSION:
        raise ConfigError(f"{name} does not work with raftify {VERSION}: {advice}")
    try:
        addon: Addon = entry.load()()
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"
        raise ConfigError(f"{name} cannot be imported ({reason}): {advice}") from error
    return addon


def has_addon() -> bool:
    return type(load_addon()) is not Addon


def missing_addon(subject: str) -> ConfigError:
    """Return the error which says that `subject` needs the add-on, and how to install it."""
    return ConfigError(f"{subject} needs the add-on raftify-objects: {_INSTALL}")
