"""Checks for arguments of public calls. They raise ConfigError before anything is sent."""

from __future__ import annotations

from collections.abc import Iterable
from inspect import iscoroutinefunction
from typing import Final

from raftify.core.types import Message, MessageType
from raftify.errors import ConfigError
from raftify.raft.state_machine import AbstractLogEntry
from raftify.raft.wire import codec

#: The longest valid timeout in seconds, about 30 years.
MAX_SECONDS: Final = 1e9


def seconds(timeout: float | None, default: float) -> float:
    """Return `timeout` or, if it is None, `default`; raise ConfigError if it is invalid."""
    if timeout is None:
        return default
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise ConfigError(f"timeout must be a number of seconds, not {timeout!r:.60}")
    if not 0 < timeout <= MAX_SECONDS:
        raise ConfigError(
            f"timeout must be greater than 0 and at most {MAX_SECONDS:.0f} seconds, not "
            f"{short_repr(timeout)}"
        )
    return timeout


def check_bool(name: str, value: object) -> bool:
    """Return `value`; raise ConfigError if it is not a bool. The string "no" would be true."""
    if not isinstance(value, bool):
        raise ConfigError(f"{name} must be True or False, not {value!r:.60}")
    return value


def text(name: str, value: object) -> str:
    """Return `value`; raise ConfigError if it is not a valid Unicode string."""
    if not isinstance(value, str):
        raise ConfigError(f"{name} must be a string, not {type(value).__name__}")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{name} is not valid Unicode: {error}") from error
    return value


def check_int(name: str, value: object, minimum: int = 0) -> int:
    """Return `value`; raise ConfigError if it is not an int of at least `minimum`."""
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ConfigError(
            f"{name} must be a whole number of at least {minimum}, not {short_repr(value)}"
        )
    return value


def check_plain_function(function: object) -> None:
    if not callable(function) or iscoroutinefunction(function):
        raise ConfigError(f"expected a function without `async`, not {function!r:.60}")


def payload(data: object, what: str = "a proposal") -> bytes:
    """Return the bytes of a proposal or query. Exceptions of an entry's `encode` are not caught.

    Raises:
        ConfigError: `data` is neither bytes nor an `AbstractLogEntry`.
    """
    if type(data) is bytes:
        return data
    encoded: object = data.encode() if isinstance(data, AbstractLogEntry) else data
    if isinstance(encoded, bytes | bytearray | memoryview):
        return bytes(encoded)
    if encoded is not data:
        raise ConfigError(
            f"{type(data).__name__}.encode must return bytes, not {type(encoded).__name__}"
        )
    raise ConfigError(
        f"{what} must be bytes or an AbstractLogEntry, not {type(data).__name__}: encode it first"
    )


def message(value: object) -> Message:
    """Return `value`; raise ConfigError if it is not a valid `Message`."""
    if not isinstance(value, Message):
        raise ConfigError(f"expected a Message, not {type(value).__name__}")
    msg_type: object = value.msg_type
    if not isinstance(msg_type, MessageType):
        raise ConfigError(f"msg_type must be a MessageType, not {short_repr(msg_type)}")
    try:
        codec.message_to_wire(value).SerializeToString()
    except (TypeError, ValueError, AttributeError) as error:
        raise ConfigError(f"the Message has a field of an invalid type or size: {error}") from error
    return value


def payloads(data: object) -> list[bytes]:
    """Return the bytes of several proposals; see `payload`."""
    return [item if type(item) is bytes else payload(item) for item in as_list("data", data)]


def as_list(name: str, values: object) -> list[object]:
    """Return `values` as a list; raise ConfigError if it is a string or not iterable."""
    if isinstance(values, str | bytes | bytearray | memoryview) or not isinstance(values, Iterable):
        raise ConfigError(f"{name} must be a list or a set, not {type(values).__name__}")
    return list(values)


def short_repr(value: object) -> str:
    """Return a short `repr`. Python refuses to format numbers with thousands of digits."""
    if isinstance(value, int) and value.bit_length() > 128:
        return f"a number of {value.bit_length()} bits"
    return f"{value!r:.60}"
