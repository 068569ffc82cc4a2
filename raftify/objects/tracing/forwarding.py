"""Creates the spans of a child process in the member, with the member's tracer provider.

A child cannot export spans reliably. It never runs the program's `main`, which usually sets the
provider. An exporter keeps spans for seconds, and a child is killed without a warning, just when
its spans matter most. So the tracer of a child (`child_tracer.py`) sends each operation to the
member, in the same way as its log records (`processes/logs.py`). The member's sampler, processors
and exporters then apply, as for code on a thread.

For example, an effect starts a span for an HTTP request. The child sends `StartSpan`, and waits for
the ids, which it needs for the header `traceparent`. It sends the status code as a `ChangeSpan`,
without waiting. Then the effect hangs, and the child is killed. The member ends the open spans of
that child with the exception and the stack that it logs. It learns them only after the socket has
closed, so the spans wait for `EndOfChild`.

Invariants:

- A message is plain data. It can select only the methods of a span that `ChangeSpan` lists.
- The member keeps at most `_MAX_OPEN_SPANS` for a child. It ends the oldest one first.
- A child sends nothing for a trace that is not sampled.
"""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeVar

from msgspec import Struct

from raftify.objects.tracing.spans import (
    OpenSpan,
    decode_context,
    encode_context,
    global_provider,
    logging_errors,
    tracer_of,
)

if TYPE_CHECKING:
    from opentelemetry.trace import Span

T = TypeVar("T")

#: The user's code can start spans and never end them.
_MAX_OPEN_SPANS: Final = 4096
#: Seconds for which the open spans of an ended child wait for the cause.
_CAUSE_TIMEOUT: Final = 15.0

#: The name, the version and the schema URL of a tracer.
TracerName = tuple[str, str | None, str | None]


class AskProvider(Struct, tag=True):
    """Asks whether the member has a tracer provider. The answer is a bool."""


class StartSpan(Struct, tag=True):
    """The arguments of `Tracer.start_span`. The answer is `NewSpan`.

    Attributes:
        parent, links: have the results of `encode_context`.
        time: in nanoseconds since the Unix epoch.
    """

    tracer: TracerName
    name: str
    parent: bytes
    is_parent_remote: bool
    kind: str
    attributes: dict[str, Any]
    links: list[tuple[bytes, dict[str, Any]]]
    time: int


class NewSpan(Struct):
    """The encoded context of a new span. If the span is recorded, `number` is not 0."""

    context: bytes = b""
    number: int = 0


class ChangeSpan(Struct, tag=True):
    """Calls a method of the span with this `NewSpan.number`. It has no answer."""

    number: int
    method: Literal["set_attributes", "add_event", "add_link", "update_name", "set_status", "end"]
    arguments: list[Any]


SpanMessage = AskProvider | StartSpan | ChangeSpan


class MemberSocket(Protocol):
    """The child's socket to the member. Its methods raise nothing if a message is lost."""

    def tell(self, message: ChangeSpan) -> None: ...
    def ask(self, message: AskProvider | StartSpan, default: T) -> T: ...


class EndOfChild:
    """Passes the cause of a child's end from the event loop to the thread that has its spans.

    Attributes:
        error: the cause, with the stack of the child. It does not change after `is_final` is set.
    """

    def __init__(self) -> None:
        self.error: BaseException = ChildProcessError("the member has ended the process")
        self.is_final = threading.Event()


class ChildSpans:
    """The open spans of one child, in the member."""

    def __init__(self) -> None:
        self._spans: dict[int, Span] = {}
        self._count = 0

    def handle(self, message: SpanMessage) -> bool | NewSpan | None:
        """Return the answer to `message`, or None if it has none."""
        answer: bool | NewSpan | None = None
        with logging_errors():
            # The child waits for an answer, also after an error.
            if isinstance(message, AskProvider):
                answer = False
                answer = global_provider() is not None
            elif isinstance(message, StartSpan):
                answer = NewSpan()
                answer = self._start(message)
            else:
                self._change(message)
        return answer

    def close(self, end: EndOfChild) -> None:
        """End the open spans. Call this after the end of the child. It waits for the cause."""
        now = time.time_ns()
        if self._spans:
            end.is_final.wait(_CAUSE_TIMEOUT)
        while self._spans:
            OpenSpan(self._spans.popitem()[1], depth=0).end(end.error, now)

    def _start(self, message: StartSpan) -> NewSpan:
        if (provider := global_provider()) is None:
            return NewSpan()
        from opentelemetry import context, trace  # noqa: PLC0415 - optional

        parent, _ = decode_context(message.parent, is_remote=message.is_parent_remote)
        span = tracer_of(provider, *message.tracer).start_span(
            message.name,
            trace.set_span_in_context(trace.NonRecordingSpan(parent), context.Context()),
            trace.SpanKind[message.kind],
            message.attributes,
            [trace.Link(decode_context(data)[0], values) for data, values in message.links],
            message.time,
        )
        started = NewSpan(encode_context(span.get_span_context()))
        if span.is_recording():
            self._count += 1
            started.number = self._count
            self._spans[started.number] = span
            if len(self._spans) > _MAX_OPEN_SPANS:
                self._give_up(next(iter(self._spans)), "the code has not ended this span")
        return started

    def _change(self, message: ChangeSpan) -> None:
        if (span := self._spans.get(message.number)) is None:
            return
        from opentelemetry.trace import Status, StatusCode  # noqa: PLC0415 - optional

        first, *others = message.arguments
        if message.method == "set_status":
            span.set_status(Status(StatusCode[first], *others))
        elif message.method == "add_link":
            span.add_link(decode_context(first)[0], *others)
        elif message.method == "end":
            self._spans.pop(message.number).end(first)
        else:
            getattr(span, message.method)(first, *others)

    def _give_up(self, number: int, reason: str) -> None:
        """End a span with an error."""
        self.handle(ChangeSpan(number, "set_status", ["ERROR", reason]))
        self.handle(ChangeSpan(number, "end", [None]))
