"""Builds a temporary copy of the records in a backup or a data directory, for reading them.

`replay` of layer 1 fills a `Replica` on disk, so data of any size needs little memory. It needs no
class, because an entry contains the changed records.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import DecodeError

from raftify.errors import ConfigError
from raftify.objects.store.replica import Replica
from raftify.raft.api.replay import ReplayProgress, replay


@contextmanager
def temporary_replica(path: Path, until: int | None, progress: ReplayProgress) -> Iterator[Replica]:
    """Yield a copy of the records in `path`, and delete it at the end; see `replay`.

    Raises:
        ConfigError: the data is not that of a `State` class, or has no state at `until`.
        StorageError: `path` cannot be read, or the temporary directory is full.
    """
    with TemporaryDirectory(prefix="raftify-") as directory:
        replica = Replica(Path(directory))
        try:
            replica.reset()
            try:
                replay(path, replica, until, progress)
            except DecodeError:
                raise ConfigError(
                    f"entry {replica.entry_index} is not one of a State class"
                ) from None
            yield replica
        finally:
            replica.close(None)
