"""Collects the spans of OpenTelemetry in memory."""

from __future__ import annotations

from typing import Any

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


class Spans:
    """A provider that raftify uses instead of the global one, which a process can set only once."""

    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))

    def named(self, name: str) -> list[Any]:
        return [span for span in self.exporter.get_finished_spans() if span.name == name]

    def paths(self) -> list[str]:
        """Return the name of each span, after those of its ancestors."""
        spans: dict[int, Any] = {s.context.span_id: s for s in self.exporter.get_finished_spans()}

        def path(span: Any) -> str:
            if span.parent is None:
                return str(span.name)
            assert span.parent.trace_id == span.context.trace_id
            return f"{path(spans[span.parent.span_id])} > {span.name}"

        return sorted(map(path, spans.values()))
