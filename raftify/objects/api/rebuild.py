"""Builds a temporary copy of the records in a backup or a data directory, for reading them.

`replay` of layer 1 fills a `Replica` on disk, so data of any size needs little memory. It needs no
class, because an entry contains the changed records.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

from msgspec import DecodeError

from raftify.errors import ConfigError
from raftify.objects.store.replica import Replica
from raftify.raft.api.replay import ReplayProgress, replay


class _Copy(Replica):
    """A `Replica` whose error for the data of another program has no advice for a node."""

    def __init__(self, directory: Path, source: Path) -> None:
        super().__init__(directory)
        self._source = source

    def read_snapshot(self, file: BinaryIO) -> None:
        try:
            super().read_snapshot(file)
        except ConfigError:
            raise self._other_program() from None

    def apply(self, data: bytes) -> bytes:
        try:
            return super().apply(data)
        except (ConfigError, DecodeError):
            raise self._other_program() from None

    def _other_program(self) -> ConfigError:
        return ConfigError(
            f"{self._source} has the data of a state machine or of the coordination service, not "
            "that of a State class: check the path"
        )


@contextmanager
def temporary_replica(path: Path, until: int | None, progress: ReplayProgress) -> Iterator[Replica]:
    """Yield a copy of the records in `path`, and delete it at the end; see `replay`.

    Raises:
        ConfigError: the data is not that of a `State` class, or has no state at `until`.
        StorageError: `path` cannot be read, or the temporary directory is full.
    """
    with TemporaryDirectory(prefix="raftify-") as directory:
        replica = _Copy(Path(directory), path)
        try:
            replica.reset()
            replica.releases_pages = True
            replay(path, replica, until, progress)
            replica.releases_pages = False
            yield replica
        finally:
            replica.close(None)
