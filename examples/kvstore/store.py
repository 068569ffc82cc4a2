"""The state machine: keys, values, and the last write of each HTTP client.

All data is in memory. After a restart, the framework restores the latest snapshot and applies the
later log entries again.

`raft.propose` applies each of its calls once, also if the leader fails. But a write that an HTTP
client sends a second time is a new call, possibly on another node. So this store has sessions,
which recognize such a write by its number.
"""

from __future__ import annotations

import json
from typing import Final

from examples.kvstore.commands import Command, Result
from raftify import AbstractStateMachine

#: If there are more sessions, the least recently used one expires.
MAX_SESSIONS: Final = 1000
#: Limits the growth by Append. A snapshot has a maximum size.
MAX_VALUE_CHARS: Final = 1 << 20


class KvStore(AbstractStateMachine):
    """A replicated dictionary.

    `apply` is a coroutine, so it runs on the event loop. A plain function would run on a thread,
    which takes longer for each entry.
    """

    entry_type = Command

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        #: The number and the result of the last write of each session, least recently used first.
        self._sessions: dict[int, tuple[int, Result]] = {}
        self._last_session = 0

    def get(self, key: str) -> str | None:
        return self._values.get(key)

    def __repr__(self) -> str:
        return f"KvStore({len(self._values)} keys, {len(self._sessions)} sessions)"

    async def apply(self, command: Command) -> Result:
        if command.kind == "Open":
            return self._open_session()
        if not command.session:
            return self._write(command)
        return self._write_once(command)

    def _open_session(self) -> Result:
        self._last_session += 1
        self._sessions[self._last_session] = (0, {})
        if len(self._sessions) > MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]
        return {"session": self._last_session}

    def _write_once(self, command: Command) -> Result:
        """Apply a write of a session. If it repeats the last write, only return the old result."""
        last_write = self._sessions.pop(command.session, None)
        if last_write is None:
            return _error(
                "SessionExpired",
                f"session {command.session} does not exist or has expired: open a new one. It is "
                "unknown whether this write was applied earlier",
            )
        last_seq, result = last_write
        if command.seq > last_seq:
            result = self._write(command)
        self._sessions[command.session] = (max(command.seq, last_seq), result)
        if command.seq < last_seq:
            return _error(
                "StaleWrite",
                f"session {command.session} has already sent write {last_seq}, which is later than "
                f"write {command.seq}: wait for each write before you send the next one",
            )
        return result

    def _write(self, command: Command) -> Result:
        key, value = command.key, command.value
        if command.kind == "Delete":
            return {"value": self._values.pop(key, None)}
        if command.kind == "Append":
            value = self._values.get(key, "") + value
        if len(value) > MAX_VALUE_CHARS:
            return _error("ValueTooLarge", f"a value can have at most {MAX_VALUE_CHARS} characters")
        self._values[key] = value
        return {"value": value}

    # `snapshot` and `restore` are plain functions, so they run on a thread and do not block the
    # event loop. No entry is applied in the meantime.

    def snapshot(self) -> bytes:
        sessions = [[i, seq, result] for i, (seq, result) in self._sessions.items()]
        state = {"values": self._values, "sessions": sessions, "opened": self._last_session}
        return json.dumps(state, ensure_ascii=False, separators=(",", ":")).encode()

    def restore(self, data: bytes) -> None:
        state = json.loads(data)
        self._values = dict(state["values"])
        self._sessions = {i: (seq, result) for i, seq, result in state["sessions"]}
        self._last_session = state["opened"]


def _error(kind: str, message: str) -> Result:
    return {"error": kind, "message": message}
