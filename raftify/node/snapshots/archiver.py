"""Archiver: copies entries to the log archive before the compaction deletes them."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from raftify.concurrency.threads import SerialExecutor
from raftify.config import Config
from raftify.errors import LogTemporarilyUnavailable, StorageError, StorageIdentityMismatch
from raftify.peers import fingerprint
from raftify.storage.history.log_archive import LogArchive
from raftify.storage.interface import StableStorage

#: Maximum size of the entries that are read and archived together.
_ARCHIVE_BATCH_BYTES: Final = 16 << 20


class Archiver:
    """Copies entries to the log archive before they are compacted, if `Config` enables it.

    It uses the snapshot thread, so that appends to the log are not delayed.
    """

    def __init__(
        self, config: Config, storage: StableStorage, writer: SerialExecutor, logger: logging.Logger
    ) -> None:
        self._config = config
        self._storage = storage
        self._writer = writer
        self._logger = logger
        self._archive: LogArchive | None = None

    async def archive(self, low: int, high: int) -> int:
        """Archive the first entries of `[low, high)`; return the index before which to compact.

        The result is `low` if no entry could be archived. The log then keeps the entries.

        Raises:
            StorageError: the log cannot be read.
        """
        if self._config.compacted_log_dir is None:
            return high
        try:
            entries = await self._writer.run(self._storage.entries, low, high, _ARCHIVE_BATCH_BYTES)
        except LogTemporarilyUnavailable:
            return low  # the next compaction archives them
        try:
            if self._archive is None:
                self._archive = await self._writer.run(open_archive, self._config, self._storage)
            await self._writer.run(self._archive.append, entries)
        except StorageError as error:
            self._logger.error(  # noqa: TRY400 - the message contains the cause
                "archiving the entries from %d on failed, so the log is not compacted: %s",
                low, error,
            )  # fmt: skip
            return low
        return entries[-1].end


def open_archive(config: Config, storage: StableStorage) -> LogArchive:
    """Open the archive of the log in `storage`.

    If `Config.compacted_log_dir` has the archive of another store, for example because this machine
    lost its disk and joined with a new id, the archive is in a subdirectory.

    Raises:
        StorageError: the archive cannot be read or created.
    """
    identity = storage.identity()
    if identity is None:
        raise StorageError("the log was not initialized, so it cannot be archived")
    assert config.compacted_log_dir is not None
    path = Path(config.compacted_log_dir)
    max_bytes = config.compacted_log_size_threshold
    try:
        return LogArchive(storage.archive_folder(path), identity, max_bytes)
    except StorageIdentityMismatch:
        # The name is a fingerprint, because paths appear in logs, and the store id is secret.
        folder = storage.archive_folder(path / fingerprint(identity.store_id)[1:])
        return LogArchive(folder, identity, max_bytes)
