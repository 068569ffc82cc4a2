"""Passes the log records, warnings, failures and spans of a child process on to the member.

A program configures `logging` and its error tracker in `main`, which a child never runs. So a child
writes no log. It sends each record over a socket, and a thread of the member passes the record to
the logger with the same name. The member's levels, filters and handlers then apply, as for code on
a thread. A child removes the handlers and filters that the import of the class has added, because
the member has them, too. The spans of OpenTelemetry (`tracing/forwarding.py`) use a second socket
and thread of the same kind, if the program had imported that library before the fork.

For example, a command calls `logger.debug(...)`. The child asks the member for its levels, unless
it has done so in the last half second. The level of this logger is INFO, so the child sends
nothing. Then the program sets the level to DEBUG. Half a second later, the records arrive.

Invariants:

- A message is plain data of a limited size. The member imports nothing that it names.
- The handlers do not run on the event loop, and get a limited share of the member's time. A child
  that logs more waits, as for a slow terminal. So no record is dropped, and no queue grows.
- Each child has a socket and a thread, so it never waits behind the records of another child.
- The thread ends after the last record of its child, also after a crash.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import threading
import time
import traceback
import warnings
from contextlib import suppress
from typing import Any, Final, TypeVar

from msgspec import MsgspecError, Struct, msgpack

from raftify.errors.tracebacks import ErrorCopy, safe_text
from raftify.objects.failures import Failure, FailureLog, Failures
from raftify.objects.processes.channel import frame, receive
from raftify.objects.tracing.child import forward_spans
from raftify.objects.tracing.forwarding import ChildSpans, EndOfChild, SpanMessage
from raftify.objects.tracing.spans import current_context, inside_span

T = TypeVar("T")

#: Seconds for which a child uses the member's levels before it asks again.
_LEVEL_SECONDS: Final = 0.5
#: Seconds between two messages about an equal failure. The member has the limit for the log. This
#: one only saves work, and it is short because the count of a child ends with the child.
_FAILURE_SECONDS: Final = 1.0
#: The share of one core for the records of all children, and the CPU seconds that can exceed it.
_CPU_SHARE: Final = 0.25
_BURST_SECONDS: Final = 0.5
#: Seconds for which the stop of the member waits for the last records.
_STOP_TIMEOUT: Final = 1.0
#: The share for the spans. It is larger, because it limits the rate of the calls in sampled traces.
SPAN_CPU_SHARE: Final = 0.6
_MAX_MESSAGE_BYTES: Final = 4 << 20
#: The limits for a text in a record, and for the items and the nesting of a field from `extra`.
_MAX_CHARACTERS: Final = 100_000
_MAX_ITEMS: Final = 1000
_MAX_DEPTH: Final = 6
#: The attributes of a record that the member creates from the others.
_DERIVED: Final = frozenset({"msg", "args", "message", "asctime", "exc_info", "exc_text"})
#: The methods before the import of the class. Sentry replaces the first one to see each record.
_CALL_HANDLERS: Final = logging.Logger.callHandlers
_HANDLE: Final = logging.Logger.handle
_IS_ENABLED_FOR: Final = logging.Logger.isEnabledFor


class _Record(Struct, tag=True):
    """A `LogRecord`. `attributes` include the fields from `extra`."""

    attributes: dict[str, Any]
    error: ErrorCopy | None
    trace_context: bytes = b""


class _Warning(Struct, tag=True):
    """A warning of the module `warnings`."""

    warning: ErrorCopy
    file: str
    line: int
    module: str


class _Failed(Struct, tag=True):
    """The arguments of `FailureLog.add`."""

    failure: Failure
    message: str
    error: ErrorCopy
    count: int
    trace_context: bytes


class _AskLevels(Struct, tag=True):
    """Asks for `_Levels`."""


class _Echo(Struct, tag=True):
    """Asks for `data` itself, without a frame. It marks the end of all earlier answers."""

    data: bytes


class _Levels(Struct):
    """The level of each logger that has one, and the level of `logging.disable`."""

    loggers: dict[str, int]
    disabled: int


_Message = _Record | _Warning | _Failed | _AskLevels | _Echo | SpanMessage
_decode: Final = msgpack.Decoder(_Message).decode


def _loggers() -> dict[str, logging.Logger]:
    """Return the loggers of this process by their names. The root logger has the name ""."""
    named = logging.root.manager.loggerDict.copy()
    loggers = {name: each for name, each in named.items() if isinstance(each, logging.Logger)}
    return loggers | {"": logging.root}


class ChildLogs:
    """Receives the records, or the spans, of the children of one member.

    Args:
        cpu_share: the share of one core for the messages of all children.
    """

    def __init__(self, cpu_share: float = _CPU_SHARE) -> None:
        self._cpu_share = cpu_share
        self._threads: dict[threading.Thread, socket.socket] = {}
        #: The time of the monotonic clock at which the work so far is within the share.
        self._paid_at = 0.0
        self._lock = threading.Lock()

    def connect(self, end_of_child: EndOfChild | None = None) -> socket.socket:
        """Return the socket for a new child, or raise OSError. The caller closes the socket."""
        if end_of_child is None:
            end_of_child = EndOfChild()
            end_of_child.is_final.set()
        ours, theirs = socket.socketpair()
        ours.settimeout(None)  # the program can have set a default
        thread = threading.Thread(
            target=self._serve, args=[ours, end_of_child], name="raftify-logs", daemon=True
        )
        self._threads[thread] = ours
        try:
            thread.start()
        except RuntimeError as error:
            self._threads.pop(thread).close()
            theirs.close()
            raise OSError(str(error)) from None
        return theirs

    async def close(self) -> None:
        """Wait for the last records. Call this after the end of all children."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_STOP_TIMEOUT):
                    while self._threads:  # noqa: ASYNC110 - a thread has no event for its end
                        await asyncio.sleep(0.005)
        finally:
            # A fork of a child or of the program can have a copy of the other end.
            for end in self._threads.copy().values():
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def _serve(self, end: socket.socket, end_of_child: EndOfChild) -> None:
        spans = ChildSpans()
        try:
            with end, suppress(EOFError, OSError, MsgspecError, RecursionError):
                while True:
                    start = time.thread_time()
                    message = _decode(receive(end, _MAX_MESSAGE_BYTES))
                    if isinstance(message, _AskLevels):
                        levels = {name: log.level for name, log in _loggers().items() if log.level}
                        end.sendall(frame(_Levels(levels, logging.root.manager.disable)))
                    elif isinstance(message, _Echo):
                        end.sendall(message.data)
                    elif not isinstance(message, SpanMessage):
                        _deliver(message)
                    elif (answer := spans.handle(message)) is not None:
                        end.sendall(frame(answer))
                    self._pause(time.thread_time() - start)
        finally:
            spans.close(end_of_child)
            del self._threads[threading.current_thread()]

    def _pause(self, cpu_seconds: float) -> None:
        """Count the work for one message, and sleep if the threads have exceeded their share."""
        now = time.monotonic()
        with self._lock:
            self._paid_at = max(self._paid_at, now) + cpu_seconds / self._cpu_share
            seconds = self._paid_at - now - _BURST_SECONDS / self._cpu_share
        if seconds > 0:
            time.sleep(seconds)


def _deliver(message: _Record | _Warning | _Failed) -> None:
    """Pass a message to `logging` or `warnings`, as if the member's own code had created it."""
    try:
        if isinstance(message, _Failed):
            error = message.error.rebuild()
            with inside_span(message.trace_context):
                Failures.log.add(message.failure, message.message, error, message.count)
        elif isinstance(message, _Warning):
            _warn(message)
        else:
            _log(message)
    except Exception:  # noqa: BLE001 - a filter can raise, and later records must still arrive
        if logging.raiseExceptions:
            traceback.print_exc()


def _log(message: _Record) -> None:
    record = logging.makeLogRecord({})
    vars(record).update(item for item in message.attributes.items() if not _is_method(item[0]))
    record.args = _as_arguments(record.args)
    logger = logging.getLogger(record.name)
    if logger.isEnabledFor(record.levelno):
        if message.error is not None:
            error = message.error.rebuild()
            record.exc_info = (type(error), error, error.__traceback__)
        with inside_span(message.trace_context):
            logger.handle(record)


def _is_method(name: str) -> bool:
    return hasattr(logging.LogRecord, name)


def _warn(message: _Warning) -> None:
    warning = message.warning.rebuild()
    if not isinstance(warning, Warning):
        warning = UserWarning(str(warning))
    try:
        warnings.warn_explicit(warning, type(warning), message.file, message.line, message.module)
    except Warning:  # the member's filter is "error", but the child has continued already
        warnings.showwarning(warning, type(warning), message.file, message.line)


# -- in the child ---------------------------------------------------------------------------


def mute_logs() -> None:
    """Drop the records and warnings of the template. The member's import has logged the same."""
    logging.Logger.handle = lambda *_: None  # type: ignore[method-assign]
    warnings.showwarning = lambda *_, **__: None


def forward_logs(end: socket.socket, span_end: socket.socket | None = None) -> None:
    """Send all records, warnings, failures and spans of this process to the member, from now on.

    Args:
        end, span_end: blocking sockets. Without the second one, the spans use the first.
    """
    sender = _Sender(end)
    for logger in _loggers().values():
        logger.handlers = []
        logger.filters = []
        logger.propagate = True
        logger.disabled = False
    logging.root.addHandler(sender)

    def is_enabled_for(logger: logging.Logger, level: int) -> bool:
        sender.update_levels()
        return _IS_ENABLED_FOR(logger, level)

    logging.Logger.handle = _HANDLE  # type: ignore[method-assign]
    logging.Logger.callHandlers = _CALL_HANDLERS  # type: ignore[method-assign]
    logging.Logger.isEnabledFor = is_enabled_for  # type: ignore[method-assign, assignment]
    warnings.showwarning = sender.send_warning
    Failures.log = FailureLog(sender.send_failure, _FAILURE_SECONDS)
    forward_spans(sender if span_end is None else _Sender(span_end))


class _Sender(logging.Handler):
    """The child's end of the socket. The lock of the handler protects it."""

    def __init__(self, end: socket.socket) -> None:
        super().__init__()
        self._end = end
        self._pid = os.getpid()
        #: The member's last answer. At first, it stands for the levels that the import has set.
        self._levels = _Levels({name: each.level for name, each in _loggers().items()}, -1)
        self._next_question = 0.0
        #: A question has been sent, and its answer is not completely received.
        self._is_waiting = False

    def update_levels(self) -> None:
        """Apply the changes of the member's levels. A level that the child has set itself stays."""
        # A fork of the child does not ask, because it could receive the answer for the child.
        if time.monotonic() < self._next_question or os.getpid() != self._pid:
            return
        assert self.lock is not None
        with self.lock:
            self._next_question = time.monotonic() + _LEVEL_SECONDS
            old = self._levels
            new = self._levels = self.ask(_AskLevels(), old)
            self._next_question = time.monotonic() + _LEVEL_SECONDS
            for name in old.loggers | new.loggers:
                level = new.loggers.get(name, logging.NOTSET)
                if level != old.loggers.get(name, logging.NOTSET):
                    logging.getLogger(name).setLevel(level)
            if new.disabled != old.disabled:
                logging.disable(new.disabled)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._send(_copy_record(record))
        except Exception:  # noqa: BLE001 - logging must not fail its caller
            self.handleError(record)

    def send_failure(self, failure: Failure, text: str, error: BaseException, count: int) -> None:
        """See the argument `write` of `FailureLog`."""
        with suppress(OSError, ValueError, MemoryError):  # the caller must still get its answer
            self._send(_Failed(failure, text, ErrorCopy.of(error), count, current_context()))

    def send_warning(
        self,
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        *_: object,
        **__: object,
    ) -> None:
        """Replaces `warnings.showwarning`."""
        warning = message if isinstance(message, Warning) else category(message)
        # A filter of the member can name the module, which this function does not receive.
        callers = (caller for caller, _ in traceback.walk_stack(sys._getframe()))
        scope = next((c.f_globals for c in callers if c.f_code.co_filename == filename), {})
        module = str(scope.get("__name__", filename))
        with suppress(OSError, ValueError):
            self._send(_Warning(ErrorCopy.of(warning), filename, lineno, module))

    def tell(self, message: SpanMessage) -> None:
        """Send a message that has no answer. A fork of the child sends no spans."""
        if os.getpid() == self._pid:
            with suppress(OSError, ValueError):
                self._send(message)

    def ask(self, message: _Message, default: T) -> T:
        """Return the member's answer, which has the type of `default`, or else `default`."""
        if os.getpid() == self._pid:
            assert self.lock is not None
            with self.lock, suppress(EOFError, OSError, ValueError):
                if self._is_waiting:
                    self._skip_answers()
                self._is_waiting = True
                self._send(message)
                answer = receive(self._end)
                self._is_waiting = False
                return msgpack.decode(answer, type=type(default))
        return default

    def _skip_answers(self) -> None:
        """Drop the rest of an answer. The timeout of an effect can interrupt `ask` at any point."""
        marker = os.urandom(16)
        self._send(_Echo(marker))
        data = b""
        while not data.endswith(marker):
            if not (part := self._end.recv(4096)):
                raise EOFError
            data += part

    def _send(self, message: _Message) -> None:
        data = frame(message)
        if len(data) > _MAX_MESSAGE_BYTES:
            raise ValueError(f"a log record can have at most {_MAX_MESSAGE_BYTES >> 20} MiB")
        assert self.lock is not None
        with self.lock:
            self._end.sendall(data)


def _copy_record(record: logging.LogRecord) -> _Record:
    """Return the message for `record`. Raise if its arguments do not match its format."""
    attributes = {
        str(name): _plain(value) for name, value in vars(record).items() if name not in _DERIVED
    }
    text = record.getMessage()
    attributes["msg"] = safe_text(text, _MAX_CHARACTERS)
    # Error trackers group the records by their format, and structured logs have a dict in `msg`.
    # So these stay separate, if their plain copies give the same text.
    if len(text) <= _MAX_CHARACTERS:
        message = _plain(record.msg)
        arguments = _plain(record.args or ())
        with suppress(TypeError, ValueError, KeyError):
            if (str(message) % _as_arguments(arguments) if arguments else str(message)) == text:
                attributes |= {"msg": message, "args": arguments}
    error = record.exc_info[1] if record.exc_info else None
    return _Record(attributes, None if error is None else ErrorCopy.of(error), current_context())


def _as_arguments(value: Any) -> Any:
    """Return the `args` of a record. MessagePack has turned a tuple into a list."""
    return tuple(value) if isinstance(value, list) else value


def _plain(value: object, depth: int = 0) -> Any:
    """Return `value` as the types of JSON. Each other object becomes its `str`."""
    if value is None or type(value) in (bool, float):
        return value
    if type(value) is int and value.bit_length() < 64:
        return value
    if isinstance(value, dict | list | tuple) and depth < _MAX_DEPTH and len(value) <= _MAX_ITEMS:
        if isinstance(value, dict):
            return {safe_text(key): _plain(item, depth + 1) for key, item in value.items()}
        return [_plain(item, depth + 1) for item in value]
    return safe_text(value, _MAX_CHARACTERS)
