"""The results of commands and queries: a MessagePack value, or `FAILURE` and an exception."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from msgspec import msgpack

from raftify.errors import CommandFailed, NoLeader, QueryFailed, RaftifyError, UnsupportedCommand
from raftify.errors.text import short_line
from raftify.model.schema import pickling
from raftify.model.schema.definition import Definition
from raftify.model.schema.methods import Method

#: No MessagePack value begins with this byte.
FAILURE: Final = b"\xc1"
#: The result of all commands until the leader of a new cluster has stored its schema.
NOT_STARTED: Final = FAILURE + b"new"
#: The result of a command that is not in the cluster's schema.
NOT_ENABLED: Final = FAILURE + b"unknown"


def describe_error(error: BaseException) -> str:
    """Return the class and the message. It does not fail, whatever `__str__` does."""
    with suppress(Exception):
        return short_line(f"{type(error).__name__}: {error}".removesuffix(": "))
    return type(error).__name__


def encode_failure(message: str) -> bytes:
    return FAILURE + msgpack.encode((message, [], b""))


def encode_exception(error: BaseException, method: Method, definition: Definition) -> bytes:
    message = f"{method.label} raised {describe_error(error)}"
    if not isinstance(error, method.raises):
        return encode_failure(f"{message} (not in its `raises`)")
    content = b""
    with suppress(Exception):  # with unsupported arguments, the caller gets only the message
        content = pickling.dumps((error.args, vars(error)), definition)
    return FAILURE + msgpack.encode(
        (message, [kind.__name__ for kind in type(error).__mro__], content)
    )


def decode_result(data: bytes, method: Method, definition: Definition) -> Any:
    """Return the value that `method` has returned, or raise its exception."""
    try:
        return method.decode_result(data)
    except Exception as error:  # noqa: BLE001 - `__post_init__` can raise any
        problem = str(error)
    failed: type[RaftifyError] = (
        CommandFailed if method.name in definition.commands else QueryFailed
    )
    if not data.startswith(FAILURE):
        raise failed(
            f"{method.label} has run, but its result does not match its type hint: {problem}"
        )
    if data == NOT_STARTED:
        raise NoLeader("no leader has started the new cluster yet: try again")
    if data == NOT_ENABLED:
        raise UnsupportedCommand(
            f"the cluster does not accept {method.label} with these parameters. All members must "
            f"run this version of {definition.name}. Upgrade the leader if it has an old version; "
            "an upgraded leader logs the remaining members. If no upgrade is in progress, the "
            "cluster may run another class: check the addresses"
        )
    message, names, content = msgpack.decode(data[1:], type=tuple[str, list[str], bytes])
    known = {kind.__name__: kind for kind in (*_subclasses(method.raises), *method.raises)}
    kind = next((known[name] for name in names if name in known), None)
    if kind is None:
        raise failed(message)
    args, attributes = (message,), {}
    with suppress(Exception):  # it is empty, or has a class of a newer version
        args, attributes = pickling.loads(content, definition)
    try:
        rebuilt = _rebuild(kind, args, attributes)
    except Exception:  # noqa: BLE001 - `__new__` needs other arguments, as in an ExceptionGroup
        raise failed(message) from None
    raise rebuilt


def _rebuild(kind: type[Exception], args: tuple[Any, ...], attributes: dict[str, Any]) -> Exception:
    # The constructor of a user's class often takes other arguments than it stores in `args`.
    error = kind.__new__(kind, *args)
    with suppress(TypeError):
        builtin: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
        builtin.__init__(error, *args)
    vars(error).update(attributes)
    return error


def _subclasses(kinds: Iterable[type[Exception]]) -> Iterator[type[Exception]]:
    for kind in kinds:
        yield from _subclasses(kind.__subclasses__())
        yield kind
