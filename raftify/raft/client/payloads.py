"""Checks the data that a program passes to `Raft` or to the client, before anything is sent.

`payload` returns the bytes of a proposal, a query or a request. It accepts bytes, a `bytearray`, a
`memoryview`, or an `AbstractLogEntry`, which it encodes. `message` checks that a Raft `Message` can
be serialized. A wrong type raises ConfigError. The size of a payload is not checked here.
"""

from __future__ import annotations

from raftify.core.types import Message, MessageType
from raftify.errors import ConfigError
from raftify.errors.arguments import as_list, short_repr
from raftify.raft.state_machine import AbstractLogEntry
from raftify.raft.wire import codec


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
