"""An SQLite state machine for the deployed clusters. The tests install a copy of this file.

The import also replaces the wall clock of the node, because all machines share the real one.
"""

from __future__ import annotations

import time
from pathlib import Path

from raftify import SqliteStateMachine

_real_time = time.time


def _wall_clock() -> float:
    """Return the time, which is an hour ahead while the machine has the file /etc/ahead."""
    return _real_time() + 3600 * Path("/etc/ahead").exists()


time.time = _wall_clock


class KeyTable(SqliteStateMachine):
    """An entry is a key, or SQL if it has a space, and returns its time. Queries list the keys."""

    schema = "CREATE TABLE keys (key TEXT); CREATE TABLE ballast (data)"

    def apply(self, data: bytes) -> bytes:
        if b" " in data:
            self.db.execute(data.decode())
        else:
            self.db.execute("INSERT INTO keys VALUES (?)", (data.decode(),))
        return b"%f" % self.now.timestamp()

    def query(self, data: bytes) -> bytes:
        return " ".join(key for (key,) in self.db.execute("SELECT key FROM keys")).encode()
