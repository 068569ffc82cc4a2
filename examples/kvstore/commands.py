"""The log entries of the key-value store, and their form in HTTP requests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, Self

from raftify import AbstractLogEntry

#: The writes and their fields. All fields are strings.
FIELDS: Final = {"Set": ("key", "value"), "Append": ("key", "value"), "Delete": ("key",)}

#: `{"value": ...}`, `{"session": ...}` or `{"error": ..., "message": ...}`.
Result = dict[str, str | int | None]


@dataclass(frozen=True, slots=True)
class Command(AbstractLogEntry[Result]):
    """A log entry: a write, or "Open", which opens a session.

    `session` and `seq` are optional. If they are set, the write is applied only once, even if it is
    proposed several times.
    """

    kind: Literal["Set", "Append", "Delete", "Open"]
    key: str = ""
    value: str = ""
    session: int = 0
    seq: int = 0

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
