"""Transactions: commits the entries of a batch together, with the effect of single transactions.

A commit costs more than most entries. So each entry is a savepoint, and the end of the batch
commits them. Example: entry 8 of the batch 7 to 9 is rejected.

    BEGIN  SAVEPOINT 7 RELEASE  SAVEPOINT 8 ROLLBACK TO  SAVEPOINT 9 RELEASE  COMMIT

Each member divides the log differently, and three features of SQL could notice that. A deferred
constraint is checked only by a commit, `OR ROLLBACK` undoes the earlier entries, too, and a change
of the schema lets a later ROLLBACK TO end open cursors. So a connection that has seen one of them
commits after each entry (`Connection.commits_each_entry`).

That is too late if the first such statement of a process rolls back at once. The batch is *lost*
then, and its end raises. The node restores its snapshot, and applies the entries one by one.

Invariants:

- No result and no state depends on the division into batches.
- Each entry stores its index, so a commit never separates the two.
- No entry runs after the loss of its batch.
- A migration is a transaction of its own, with all its steps.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections import Counter
from typing import Final

from raftify.entries.time_source import CURRENT_SOURCE
from raftify.errors import ConfigError, StorageError
from raftify.machines.sqlite.connection import Connection
from raftify.machines.sqlite.errors import is_fault
from raftify.machines.sqlite.functions import EntryFunctions, RefusedWrite
from raftify.machines.sqlite.wal import WriteAheadLog

#: It also gives `last_insert_rowid()` and `changes()` the same value on all members.
_STORE_INDEX: Final = "REPLACE INTO _raftify VALUES (0, ?, ?, ?, ?)"
_TABLES: Final = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage"
_COUNT_ORPHANS: Final = "SELECT count(*) FROM pragma_foreign_key_check(CAST(? AS TEXT))"
#: A program must not be able to name the savepoint of an entry.
_ENTRY: Final = f"entry_{secrets.token_hex(8)}"


class Transactions:
    """The transactions of the writer `db`.

    Attributes:
        stored_index: the index of the last commit or restore.
        log_id: the log whose entries the database gets.
    """

    def __init__(
        self, db: Connection, functions: EntryFunctions, wal: WriteAheadLog, schema_hash: str
    ) -> None:
        self._db = db
        self._functions = functions
        self._wal = wal
        self._begin_savepoint = db.own_in_entry(f"SAVEPOINT {_ENTRY}")
        self._end_savepoint = db.own_in_entry(f"RELEASE {_ENTRY}")
        self._write_index = db.own_in_entry(_STORE_INDEX)
        self._schema_hash = schema_hash
        [(self.stored_index, self._version)] = db.own("SELECT applied, version FROM _raftify")
        self.log_id = ""
        #: The index of the running entry, and of the last complete one that is not committed yet.
        self._running_index = 0
        self._open_index: int | None = None
        self._has_savepoint = False
        #: The setting of the program, which `configure` can have changed.
        self._foreign_keys = db.own("PRAGMA foreign_keys")[0][0]
        self._current_foreign_keys = self._foreign_keys
        #: The refused writes before the open migration. None if its entry has no time.
        self._refused_before: set[RefusedWrite] | None = None
        self._broken_before = Counter[str]()
        db.note_schema()

    # -- entries ----------------------------------------------------------------------------

    def begin_entry(self, index: int) -> None:
        db = self._db
        if db.has_compiled_ddl:
            self._functions.forget_schema()
        if self._open_index is None:
            self._begin(self._foreign_keys)
        elif not db.in_transaction:
            raise _lost_batch()
        self._begin_savepoint()
        self._has_savepoint = True
        self._store_index(index)

    def end_entry(self, *, may_wait: bool = False) -> None:
        """Complete the entry. With `may_wait`, its commit can wait for `end_batch`."""
        db = self._db
        if db.cursors:
            db.close_cursors()
        db.check()
        if may_wait and not db.commits_each_entry:
            self._release()
            self._open_index = self._running_index
        else:
            self._commit(self._running_index)  # if a constraint fails, the savepoint stays

    def undo_entry(self) -> None:
        """Undo the running entry or migration, and keep the complete entries."""
        db = self._db
        db.close_cursors()
        if not db.in_transaction:
            db.commits_each_entry = True  # SQLite has rolled back, and could do that again
        elif self._open_index is None:
            db.own("ROLLBACK")
        elif self._has_savepoint:
            db.own(f"ROLLBACK TO {_ENTRY}")
            self._release()
            if db.commits_each_entry:  # only a commit ends `PRAGMA defer_foreign_keys`
                self._commit(self._open_index)
        self._end_migration()

    def end_batch(self, index: int) -> None:
        """Commit the migration or the complete entries. `index` is the last one of the batch."""
        if self._db.is_migrating:
            self._commit_steps()
        elif max(self.stored_index, self._open_index or 0) < index:
            # With an index below that of the snapshot, the next start would restore.
            self.begin_entry(index)
            self.end_entry()
        elif self._open_index is not None:
            if not self._db.in_transaction:
                raise _lost_batch()
            self._commit(self._open_index)

    def undo_batch(self) -> None:
        """Undo all that is not committed."""
        self._open_index = None
        if self._db.in_transaction:
            self.undo_entry()

    def on_restored(self, index: int) -> None:
        self._on_changed(index)
        self._db.note_schema()

    def _begin(self, foreign_keys: int) -> None:
        db = self._db
        self._wal.before_transaction(db)
        if self._current_foreign_keys != foreign_keys:
            db.own(f"PRAGMA foreign_keys = {foreign_keys}")
            self._current_foreign_keys = foreign_keys
        try:
            db.own("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            raise StorageError(f"{self._wal.database} cannot be written: {error}") from error
        [(applied, self._version)] = db.own("SELECT applied, version FROM _raftify")
        if applied != self.stored_index:
            raise StorageError(
                f"another node has changed {self._wal.database}: give each its own file"
            )

    def _store_index(self, index: int) -> None:
        self._write_index(index, self.log_id, self._schema_hash, self._version)
        self._db.reset_total_changes()
        self._running_index = index

    def _release(self) -> None:
        self._end_savepoint()
        self._has_savepoint = False

    def _commit(self, index: int) -> None:
        self._db.own("COMMIT")
        self._on_changed(index)

    def _on_changed(self, index: int) -> None:
        self.stored_index = index
        self._open_index = None
        self._wal.after_commit()

    # -- migrations -------------------------------------------------------------------------

    def begin_step(self, index: int, version: int) -> None:
        """Begin or continue the transaction of a migration.

        Foreign keys are off, as sqlite.org/lang_altertable.html demands. Otherwise the usual way to
        rebuild a table would delete all rows that refer to it with ON DELETE CASCADE.
        """
        db = self._db
        if not db.is_migrating:
            self.end_batch(0)  # commits the earlier entries of the block, if there are any
            self._functions.forget_schema()
            self._begin(foreign_keys=0)
            db.is_migrating = True
            self._store_index(index)
            has_time = index > 0 and CURRENT_SOURCE.get().has_entry()
            self._refused_before = self._functions.refused_writes() if has_time else None
            self._broken_before = self._broken_keys()
        db.own("UPDATE _raftify SET version = ?", version)

    def _commit_steps(self) -> None:
        """Check the result of a migration, and commit it.

        Only an entry with a time is checked for refused writes, and only for those that it adds.
        A cluster of release 0.3 can have such defaults and triggers, and must keep running.
        """
        before = self._refused_before
        if before is not None:
            # A renamed table adds none, so only a higher number of one call counts.
            after = self._functions.refused_writes()
            more = Counter(each.call for each in after) - Counter(each.call for each in before)
            if added := [each for each in after - before if each.call in more]:
                raise ConfigError(f"after `migrate`, {min(added)}")
        # An adopted file can have orphaned rows. A step can rename their table, so the sum counts.
        broken = self._broken_keys()
        if broken.total() > self._broken_before.total():
            table = min(broken - self._broken_before)
            raise ConfigError(f"`migrate` has broken a foreign key of {table}")
        self.end_entry()
        self._end_migration()
        self._db.note_schema()

    def _broken_keys(self) -> Counter[str]:
        """Count the rows without their parent, by table. An invalid key counts as one row."""
        broken = Counter[str]()
        for (table,) in self._db.own(_TABLES) if self._foreign_keys else ():
            try:
                [(broken[table],)] = self._db.own(_COUNT_ORPHANS, table)
            except sqlite3.OperationalError as error:
                if is_fault(error):
                    raise
                broken[table] = 1
        return broken

    def _end_migration(self) -> None:
        if self._db.is_migrating:
            self._db.is_migrating = False
            self._functions.forget_schema()  # no entry may find a pragma of a step in the cache


def _lost_batch() -> Exception:
    return sqlite3.OperationalError("a statement has rolled back the earlier entries of its batch")
