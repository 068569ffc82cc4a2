"""The bytes of the requests to `Coordination`, and of their results.

A request is `coordination/VERSION/METHOD`, a space, and a MessagePack array of all arguments. For
example, `Coordination.renew(7)` is `coordination/1/renew` with the array [7]. A result is a
MessagePack value, or the byte `_FAILURE` and an array with an error's class name, message and
revision. The caller raises that error again.

Three tables list the methods: `COMMANDS` are log entries, `QUERIES` are reads, and `SETTINGS` are
the log entries of administrators. `decode_request` raises RejectEntry for another method or
version, and for invalid arguments. `callers.py` sends the requests, and `machine.py` runs them.
`entry_text` shows a log entry as text for tools.

Any client can send any bytes, and each member decodes each entry. So these rules apply.

Invariants:

- The bytes select no code except a method in `COMMANDS`, `QUERIES` or `SETTINGS`, or an error in
  `ERRORS`. The type annotations of the method select the types. So a change of these annotations
  changes the format of the log.
- A request has at most `MAX_VALUES` values, which are counted before any object is created. The
  transaction in a request has at most `MAX_TXN_DEPTH` levels.
- All members reject an invalid request with the same message.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from types import GenericAlias
from typing import Any, Final, get_type_hints

from msgspec import MsgspecError, Raw, msgpack

from raftify import errors
from raftify.coordination.store import operations
from raftify.coordination.store.operations import RevisionCompacted, Txn
from raftify.coordination.store.state import Coordination
from raftify.errors.reasons import ErrorReason
from raftify.messagepack import measure

#: The version of the requests, of their effects, and of snapshots; see decision 31.
VERSION: Final = 1
#: Begins a result that is an error. No MessagePack value begins with this byte.
_FAILURE: Final = b"\xc1"
#: The exceptions that a result can contain. The caller raises the same class.
ERRORS: Final = (
    errors.CommandFailed,
    errors.ConfigError,
    errors.QuotaExceeded,
    operations.InvalidRequest,
    operations.LeaseExists,
    operations.LeaseNotFound,
    operations.OutOfRange,
    operations.ResultTooLarge,
    RevisionCompacted,
)
#: The maximum number of MessagePack values in a request, at all levels. A limit in bytes is not
#: sufficient, because one byte can become an object of 100 bytes on each member. The largest valid
#: transaction has about 5,500 values.
MAX_VALUES: Final = 8192
#: Checks that bytes are one complete MessagePack value, without creating its objects.
_skip: Final = msgpack.Decoder(Raw).decode
_ERROR: Final = msgpack.Decoder(tuple[str, str, int])


def decode(decoder: msgpack.Decoder[Any], data: bytes) -> Any:
    """Return the value in foreign bytes, or raise MalformedMessage."""
    try:
        # The decoder allocates the announced length of an array before it reads the items. So first
        # check that the data really has these items.
        _skip(data)
        return decoder.decode(data)
    except (MsgspecError, ValueError, OverflowError, RecursionError) as error:
        raise errors.MalformedMessage(str(error)) from None


def _has_few_values(data: bytes) -> bool:
    """Return False if `data` has more than `MAX_VALUES`, or is incomplete. It decodes nothing."""
    if len(data) <= MAX_VALUES:
        return True
    try:
        found = measure(data, MAX_VALUES)
    except ValueError:
        return False
    # The outermost array is a value, too, and each entry of a map has two.
    return 1 + found.items + 2 * found.entries <= MAX_VALUES


def _base_value(value: object) -> object:
    """Convert an instance of a subclass of int, float or str to this base class."""
    for base in (int, float, str):
        if isinstance(value, base):
            return base(value)
    raise TypeError(f"the type {type(value).__name__} is not supported")


#: Returns a value as MessagePack. A subclass of a number or a string is encoded as its base class.
encode: Final = msgpack.Encoder(enc_hook=_base_value).encode


class StoreMethod:
    """Encodes and decodes the arguments and the result of one method of `Coordination`."""

    def __init__(self, name: str) -> None:
        self.name = name
        #: The beginning of each request for this method, without the space.
        self.key = f"coordination/{VERSION}/{name}".encode()
        function = getattr(Coordination, name)
        self._signature = inspect.signature(function)
        hints = get_type_hints(function)
        self._result = msgpack.Decoder(hints.pop("return"))
        self._arguments = msgpack.Decoder(GenericAlias(tuple, (*hints.values(),)))
        self._count = len(hints)
        self._takes_txn = Txn in hints.values()

    def encode_request(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the request for a call. Raises ConfigError if an argument cannot be encoded."""
        try:
            # A request has all arguments by position. Binding is slow, so a complete call skips it.
            if kwargs or len(args) != self._count:
                bound = self._signature.bind(None, *args, **kwargs)
                bound.apply_defaults()
                args = bound.args[1:]
            return b"%s %s" % (self.key, encode(args))
        except (TypeError, ValueError, OverflowError) as error:
            raise errors.ConfigError(f"invalid argument of {self.name}: {error}") from None

    def decode_arguments(self, data: bytes) -> tuple[Any, ...] | None:
        """Return the arguments in `data`, or None if they are invalid.

        The reason is omitted, because it can differ between members: a deep transaction causes a
        RecursionError on one member, and only exceeds `MAX_TXN_DEPTH` on another.
        """
        if not _has_few_values(data):
            return None
        try:
            arguments: tuple[Any, ...] = decode(self._arguments, data)
        except errors.MalformedMessage:
            return None
        return None if self._takes_txn and arguments[0].is_too_deep else arguments

    def decode_result(self, data: bytes, failed: type[errors.RaftifyError]) -> Any:
        """Return the result, or raise the error in `data`. Raise `failed` if it has neither."""
        try:
            if not data.startswith(_FAILURE):
                return decode(self._result, data)
            name, message, revision = decode(_ERROR, data[1:])
        except errors.MalformedMessage as error:
            raise failed(
                f"the response to {self.name} is invalid ({error}): check that the addresses are "
                "those of the coordination service"
            ) from None
        if name == RevisionCompacted.__name__:
            raise RevisionCompacted(revision)
        raise next((kind for kind in ERRORS if kind.__name__ == name), failed)(message)


def _by_key(names: str) -> dict[bytes, StoreMethod]:
    """Return the methods with these names, which spaces separate, by `StoreMethod.key`."""
    return {method.key: method for method in map(StoreMethod, names.split())}


#: The methods that change the store. Each call is a log entry.
COMMANDS: Final = _by_key(
    "put delete txn compact grant renew revoke expire set_gateway "
    "request_lock write_item enqueue take renew_leases release withdraw"
)
#: The methods that a client in another process can read with. The reads of the etcd API are not
#: here, because it runs in the process of a member; see `MemberCaller.read`.
QUERIES: Final = _by_key(
    "range current_revision lock_position contenders page usage lock_page queue_page"
)
#: The commands of administrators. Only the leader can append them; see `SettingsService`.
SETTINGS: Final = _by_key("set_limit")


def decode_request(data: bytes, methods: Mapping[bytes, StoreMethod]) -> tuple[str, Sequence[Any]]:
    """Return the name of one of `methods` and its arguments, or raise RejectEntry."""
    key, _, encoded = data.partition(b" ")
    if (method := methods.get(key)) is None:
        raise errors.RejectEntry(
            f"version {VERSION} of the coordination service has no request {key[:60]!r}: check the "
            "addresses, and upgrade the members before their clients"
        )._with_reason(ErrorReason.COORDINATION_SERVICE)
    if (arguments := method.decode_arguments(encoded)) is None:
        raise errors.RejectEntry(
            f"the arguments of {method.name} are invalid, too deep or too many"
        )
    return method.name, arguments


def encode_error(error: errors.RaftifyError) -> bytes:
    """Return the result from which `StoreMethod.decode_result` raises `error` again."""
    revision = error.revision if isinstance(error, RevisionCompacted) else 0
    return _FAILURE + encode((type(error).__name__, str(error), revision))


def entry_text(data: bytes) -> str | None:
    """Return a log entry as text, such as `renew(7)`, or None if it is not a valid command."""
    try:
        name, arguments = decode_request(data, COMMANDS | SETTINGS)
    except errors.RejectEntry:
        return None
    return f"{name}({', '.join(map(repr, arguments))})"
