"""The log entries of the key-value store, encoded as JSON."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final, Self

from raftify import AbstractLogEntry

#: The writes and their fields. All fields are strings.
FIELDS: Final = {"Set": ("key", "value"), "Append": ("key", "value"), "Delete": ("key",)}


@dataclass(frozen=True, slots=True)
class Command(AbstractLogEntry):
    """A log entry: a write, or "Open", which opens a session.

    `session` and `seq` are optional. If they are set, the write is applied only once, even if it is
    proposed several times.
    """

    kind: str
    key: str = ""
    value: str = ""
    session: int = 0
    seq: int = 0

    def encode(self) -> bytes:
        command: dict[str, object] = {
            self.kind: {name: getattr(self, name) for name in FIELDS.get(self.kind, ())}
        }
        if self.session:
            command |= {"session": self.session, "seq": self.seq}
        return json.dumps(command, ensure_ascii=False, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode a log entry. Raise ValueError if it is invalid."""
        try:
            command = json.loads(data, object_pairs_hook=_unique_fields)
        except RecursionError:
            raise ValueError("the command is nested too deeply") from None
        if command == {"Open": {}}:
            return cls("Open")
        return cls.from_json(command)

    @classmethod
    def from_json(cls, write: Any) -> Self:
        """Convert a JSON value such as the following into a write.

            {"Set": {"key": "foo", "value": "bar"}, "session": 7, "seq": 1}

        Raises:
            ValueError: the value is not a valid write. The message describes the error.
        """
        if not isinstance(write, dict):
            example = '{"Set": {"key": "foo", "value": "bar"}}'
            raise ValueError(f"a write must be an object such as {example}")  # noqa: TRY004
        rest = dict(write)
        session, seq = rest.pop("session", 0), rest.pop("seq", 0)
        if "session" in write or "seq" in write:
            _check_positive("session", session)
            _check_positive("seq", seq)
        if len(rest) != 1 or not rest.keys() <= FIELDS.keys():
            present = ", ".join(map(repr, write)) or "none"
            raise ValueError(
                f"a write must have exactly one of {', '.join(FIELDS)}, and optionally session "
                f"and seq; it has {present}"
            )
        ((kind, values),) = rest.items()
        names = FIELDS[kind]
        if not isinstance(values, dict) or sorted(values) != sorted(names):
            raise ValueError(f"{kind} must have exactly the fields {' and '.join(names)}")
        for name in names:
            check_text(values[name], name)
        return cls(kind, session=session, seq=seq, **values)


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Reject repeated fields. They could hide a value that only some nodes can parse."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a field occurs twice")
    return fields


def check_text(value: object, name: str) -> str:
    """Return `value`. Raise ValueError if it is not a string that can be encoded as UTF-8."""
    if not isinstance(value, str):
        raise ValueError(f"{name} must be a string, not {type(value).__name__}")  # noqa: TRY004
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{name} contains an unpaired surrogate") from None
    return value


def _check_positive(name: str, value: object) -> None:
    is_int = isinstance(value, int) and not isinstance(value, bool)
    if not is_int or not 1 <= value < 1 << 63:  # type: ignore[operator]
        raise ValueError(f"{name} must be a positive integer; session and seq are used together")
