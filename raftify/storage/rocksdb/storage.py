"""`RocksDbStorage`, and `RocksView`, which reads its log while the node is running.

`RecordStorage` (`records/store.py`) implements the reads and writes, and `environment.py` adapts
RocksDB to it. This module only opens the directory `log.rocksdb`. A missing database is created
under a temporary name and then renamed, unless the log directory has the remains of another log.
This backend uses no tail file: each write is one synced batch of RocksDB.

`RocksView` serves `LogReader`, and must write nothing to the log directory. So it opens a temporary
directory with links to the database's files, or with copies if links are not allowed. It tries
again if the node has replaced files meanwhile. It sees later writes only after `refresh`.
"""

from __future__ import annotations

import logging
import shutil
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Self

from raftify.config import Config
from raftify.errors import StorageCorrupted, StorageError
from raftify.storage.backend import DIRECTORY_MODE, RECOVERY_HINT, sync_directory
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import NEW_SUFFIX, ROCKSDB_NAME, check_empty
from raftify.storage.records.store import RecordStorage
from raftify.storage.records.view import ConcurrentWrite, LogView, retry_on_concurrent_write
from raftify.storage.rocksdb.environment import RocksEnvironment

#: The file with the name of the current manifest.
_CURRENT: Final = "CURRENT"
_MANIFEST: Final = "MANIFEST-"
#: The other files that RocksDB needs to read a database.
_DATA_SUFFIXES: Final = (".sst", ".log", ".blob")


class RocksDbStorage(RecordStorage):
    """Stores the log of one node in a RocksDB database, and its snapshots in files beside it.

    Each node needs its own directory. Every write is one synced RocksDB write batch, also with
    `must_sync` False. The records are the same as those of LmdbStorage.
    docs/state-machines/extending.md compares the two.
    """

    @classmethod
    def create(
        cls,
        log_dir: str | Path | None = None,
        config: Config | None = None,
        logger: logging.Logger | None = None,
    ) -> Self:
        """Open the log in the directory `log_dir`, or create an empty one there.

        Args:
            log_dir: `config.log_dir` if not given.
            config: `entry_cache_bytes` limits the memory for recent entries.
            logger: the logger `raftify.storage` if not given.

        Raises:
            StorageLocked: this process or another one has the directory open.
            StorageError: a newer version of raftify wrote the log.
            StorageCorrupted: the log is corrupted.
            NotALogDirectory: the directory has a log of another backend.
            StorageFull: the disk is full.
            ConfigError: an argument is invalid.
        """
        return cls._open(ROCKSDB_NAME, _open_environment, log_dir, config, logger)


def _open_environment(database: Path, _config: Config) -> RocksEnvironment:
    if not database.exists():
        check_empty(database.parent, ROCKSDB_NAME)
        _create(database)
    return RocksEnvironment(database, create=False)


def _create(database: Path) -> None:
    """Create an empty database. The directory gets its final name when the database is complete."""
    temporary = database.with_name(database.name + NEW_SUFFIX)
    if temporary.exists():
        shutil.rmtree(temporary)
    # RocksDB has no setting for the mode of its files.
    temporary.mkdir(DIRECTORY_MODE)
    environment = RocksEnvironment(temporary, create=True)
    try:
        records.put_format(environment)
    finally:
        environment.close()
    temporary.rename(database)
    sync_directory(database.parent)


class RocksView(LogView):
    """A RocksDB log that is open for reading. It shows the state of the last refresh.

    RocksDB can open a database read-only while another process writes to it, but rocksdict creates
    a file in the directory that it opens. Therefore this class opens a temporary directory with
    links to the files of the log. Nothing is written to the log directory, and no write permission
    for it is needed.
    """

    #: RocksDB has no table of readers, so a node can always start while this view is open.
    is_registered_reader = True

    def __init__(self, database: Path) -> None:
        """Open the database in the directory `database`; see `LogReader.open`."""
        self._database = database
        self.environment, self._links = retry_on_concurrent_write(self._open)

    def refresh(self) -> None:
        environment, links = retry_on_concurrent_write(self._open)
        self.close()
        self.environment, self._links = environment, links

    def check_pages(self) -> None:
        """Do nothing, because RocksDB checks each of its blocks when it is read."""

    def close(self) -> None:
        self.environment.close()
        self._links.cleanup()

    def _open(self) -> tuple[RocksEnvironment, TemporaryDirectory[str]]:
        """Link and open the current files.

        Raises:
            ConcurrentWrite: the node created or deleted a file meanwhile.
            StorageCorrupted: the log is corrupted.
            StorageError: it cannot be read.
        """
        links = _create_temporary_directory()
        try:
            with ExitStack() as on_error:
                on_error.callback(links.cleanup)
                names = self._link_files(Path(links.name))
                environment = RocksEnvironment(self._database, readonly_at=Path(links.name))
                on_error.callback(environment.close)
                with environment.reading() as transaction:
                    records.read_contents(environment, transaction)
                on_error.pop_all()
        except StorageError as error:
            # If the node created or deleted files meanwhile, they may be the reason for the error.
            if self._file_names() == names:
                raise
            raise ConcurrentWrite from error
        except FileNotFoundError as error:
            if not (self._database / _CURRENT).exists():
                raise StorageCorrupted(
                    f"{self._database} is not a complete RocksDB database: it has no {_CURRENT}. "
                    f"{RECOVERY_HINT}"
                ) from error
            raise ConcurrentWrite from error
        except OSError as error:
            raise StorageError(
                f"cannot read {self._database}: {error.strerror or error}"
            ) from error
        return environment, links

    def _link_files(self, links: Path) -> list[str]:
        """Create links in the directory `links`, and return the names of the files.

        CURRENT is copied, because the node replaces it when it begins a new manifest.
        """
        names = self._file_names()
        shutil.copyfile(self._database / _CURRENT, links / _CURRENT)
        for name in names:
            _link(self._database.absolute() / name, links / name)
        return names

    def _file_names(self) -> list[str]:
        return sorted(
            file.name
            for file in self._database.iterdir()
            if file.suffix in _DATA_SUFFIXES or file.name.startswith(_MANIFEST)
        )


def _create_temporary_directory() -> TemporaryDirectory[str]:
    try:
        return TemporaryDirectory(prefix="raftify-", ignore_cleanup_errors=True)
    except OSError as error:
        raise StorageError(
            "cannot create the temporary directory that is needed to read a RocksDB log "
            f"({error.strerror or error}): set TMPDIR to a writable directory"
        ) from error


def _link(file: Path, link: Path) -> None:
    try:
        link.symlink_to(file)
    except OSError:
        # Some systems, such as Windows, restrict symbolic links.
        shutil.copyfile(file, link)
