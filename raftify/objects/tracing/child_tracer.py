"""The tracer provider of a child process. It passes each span to the member (`forwarding.py`).

A child imports this module only after the member has answered that it has a provider.
"""

from __future__ import annotations

import inspect
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, Status, StatusCode

from raftify.errors.tracebacks import safe_text
from raftify.objects.tracing.forwarding import (
    ChangeSpan,
    MemberSocket,
    NewSpan,
    StartSpan,
    TracerName,
)
from raftify.objects.tracing.spans import decode_context, encode_context, global_provider
from raftify.objects.values.methods import describe_error

_Attributes = Mapping[str, Any] | None

#: The limit for a text in a span, so that a message to the member is not too large.
_MAX_CHARACTERS: Final = 100_000


def install(connection: MemberSocket) -> trace.TracerProvider:
    """Let all tracers of this process send their spans to the member. Return their provider."""
    provider = _Provider(connection)
    if (existing := global_provider()) is None:
        trace.set_tracer_provider(provider)
    else:
        _redirect(existing, provider)
    return provider


def _redirect(existing: trace.TracerProvider, provider: _Provider) -> None:
    """Let `provider` start the spans of `existing`, which the import or `child_setup` has set.

    A global provider cannot be replaced, and the user's modules have its tracers already. Another
    provider, such as the private one of a library, keeps its spans, because it has other receivers.
    """
    sample = existing.get_tracer("raftify")
    # All tracers of one provider of the SDK share this object.
    if (processor := getattr(sample, "span_processor", None)) is None:
        return
    kind: Any = type(sample)
    original = kind.start_span

    def start_span(tracer: Any, *args: Any, **kwargs: Any) -> Any:
        if tracer.span_processor is not processor:
            return original(tracer, *args, **kwargs)
        scope = getattr(tracer, "_instrumentation_scope", None)  # the SDK has no public name for it
        name = (scope.name, scope.version, scope.schema_url) if scope else ("unknown",)
        return provider.get_tracer(*name).start_span(*args, **kwargs)

    kind.start_span = start_span


class _Provider(trace.TracerProvider):
    def __init__(self, connection: MemberSocket) -> None:
        self._connection = connection

    def get_tracer(
        self,
        instrumenting_module_name: str,
        instrumenting_library_version: str | None = None,
        schema_url: str | None = None,
        *_: object,
        **__: object,
    ) -> trace.Tracer:
        version = str(instrumenting_library_version or "") or None
        name = (str(instrumenting_module_name), version, str(schema_url or "") or None)
        return _Tracer(self._connection, name)

    def force_flush(self, *_: object, **__: object) -> bool:
        """Do nothing, because the member has all spans. Code for the SDK can call this."""
        return True


class _Tracer(trace.Tracer):
    def __init__(self, connection: MemberSocket, name: TracerName) -> None:
        self._connection = connection
        self._name = name

    def start_span(
        self,
        name: str,
        context: Context | None = None,
        kind: SpanKind = SpanKind.INTERNAL,
        attributes: _Attributes = None,
        links: Sequence[Link] | None = None,
        start_time: int | None = None,
        *_: object,
        **__: object,
    ) -> Span:
        parent = trace.get_current_span(context).get_span_context()
        if parent.is_valid and not parent.trace_flags.sampled:
            return trace.NonRecordingSpan(parent)
        message = StartSpan(
            self._name,
            safe_text(name),
            encode_context(parent),
            bool(parent.is_remote),
            kind.name,
            _plain_attributes(attributes),
            [(encode_context(k.context), _plain_attributes(k.attributes)) for k in links or ()],
            _time(start_time),
        )
        started = self._connection.ask(message, NewSpan(message.parent))
        own, _depth = decode_context(started.context, is_remote=False)
        if not started.number:
            return trace.NonRecordingSpan(own)
        return _Span(self._connection, started.number, own)

    def start_as_current_span(self, *args: Any, **kwargs: Any) -> Any:
        return _Block(partial(self._use_new_span, *args, **kwargs))

    @contextmanager
    def _use_new_span(
        self,
        name: str,
        context: Context | None = None,
        kind: SpanKind = SpanKind.INTERNAL,
        attributes: _Attributes = None,
        links: Sequence[Link] | None = None,
        start_time: int | None = None,
        record_exception: bool = True,  # noqa: FBT001, FBT002
        set_status_on_exception: bool = True,  # noqa: FBT001, FBT002
        end_on_exit: bool = True,  # noqa: FBT001, FBT002
        **_: object,
    ) -> Iterator[Span]:
        span = self.start_span(name, context, kind, attributes, links, start_time)
        with trace.use_span(span, end_on_exit, record_exception, set_status_on_exception):
            yield span


class _Block:
    """A context manager that can also decorate a function. Each call then gets a new block."""

    def __init__(self, create: Callable[[], AbstractContextManager[Span]]) -> None:
        self._create = create
        self._block: Any = create()

    def __enter__(self) -> Any:
        return self._block.__enter__()

    def __exit__(self, *exception: object) -> Any:
        return self._block.__exit__(*exception)

    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: object, **kwargs: object) -> object:
            with self._create():
                return function(*args, **kwargs)

        async def call_async(*args: object, **kwargs: object) -> object:
            with self._create():
                return await function(*args, **kwargs)

        return wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)


class _Span(Span):
    """Stands for the span with this `number` in the member."""

    def __init__(self, connection: MemberSocket, number: int, context: SpanContext) -> None:
        self._connection = connection
        self._number = number
        self._context = context
        self._has_ended = False

    def _send(self, method: Any, *arguments: object) -> None:
        if not self._has_ended:
            self._connection.tell(ChangeSpan(self._number, method, list(arguments)))

    def get_span_context(self) -> SpanContext:
        return self._context

    def is_recording(self) -> bool:
        return not self._has_ended

    def set_attribute(self, key: str, value: object) -> None:
        self.set_attributes({key: value})

    def set_attributes(self, attributes: Mapping[str, object]) -> None:
        self._send("set_attributes", _plain_attributes(attributes))

    def add_event(
        self, name: str, attributes: _Attributes = None, timestamp: int | None = None
    ) -> None:
        self._send("add_event", safe_text(name), _plain_attributes(attributes), _time(timestamp))

    def add_link(self, context: SpanContext, attributes: _Attributes = None) -> None:
        self._send("add_link", encode_context(context), _plain_attributes(attributes))

    def update_name(self, name: str) -> None:
        self._send("update_name", safe_text(name))

    def set_status(self, status: Status | StatusCode, description: str | None = None) -> None:
        if isinstance(status, StatusCode):
            status = Status(status, description)
        self._send("set_status", status.status_code.name, _plain(status.description))

    def record_exception(
        self,
        exception: BaseException,
        attributes: _Attributes = None,
        timestamp: int | None = None,
        escaped: bool = False,  # noqa: FBT001, FBT002 - as in the base class
    ) -> None:
        kind = type(exception)
        values = {
            "exception.type": f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."),
            "exception.message": safe_text(exception, _MAX_CHARACTERS),
            "exception.stacktrace": "".join(traceback.format_exception(exception)),
            "exception.escaped": str(escaped),
        }
        self.add_event("exception", {**values, **(attributes or {})}, timestamp)

    def end(self, end_time: int | None = None) -> None:
        self._send("end", _time(end_time))
        self._has_ended = True

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self.record_exception(error, escaped=True)
            self.set_status(StatusCode.ERROR, describe_error(error))
        self.end()


def _time(nanoseconds: int | None) -> int:
    return time.time_ns() if nanoseconds is None else int(nanoseconds)


def _plain_attributes(attributes: _Attributes) -> dict[str, Any]:
    return {safe_text(key): _plain(value) for key, value in (attributes or {}).items()}


def _plain(value: object) -> object:
    """Return the value of an attribute as plain data. Each other object becomes its `str`."""
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, float):
        return float(value)
    if isinstance(value, int) and value.bit_length() < 64:
        return int(value)
    if isinstance(value, bytes):
        return value[:_MAX_CHARACTERS]
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, Mapping):
        return _plain_attributes(value)
    return safe_text(value, _MAX_CHARACTERS)
