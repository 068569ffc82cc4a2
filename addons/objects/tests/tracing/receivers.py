"""Local receivers for OTLP over gRPC, for Sentry, and for the HTTP requests of an effect."""

from __future__ import annotations

import gzip
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc


@dataclass
class Received:
    """`environment` makes a program send its spans and Sentry's events here."""

    url: str = ""
    environment: dict[str, str] = field(default_factory=dict)
    spans: list[Any] = field(default_factory=list)
    events: list[dict[str, Any]] = field(default_factory=list)
    traceparents: list[str] = field(default_factory=list)

    def Export(self, request: Any, _context: object) -> object:  # noqa: N802 - the name in OTLP
        for resource in request.resource_spans:
            for scope in resource.scope_spans:
                self.spans += scope.spans
        return trace_service_pb2.ExportTraceServiceResponse()

    def only(self, name: str) -> Any:
        (span,) = (span for span in self.spans if span.name == name)
        return span

    def paths(self) -> set[str]:
        """Return the name of each span, after those of its ancestors."""
        spans = {span.span_id: span for span in self.spans}
        assert len(spans) == len(self.spans)

        def path(span: Any) -> str:
            if not span.parent_span_id:
                return str(span.name)
            assert spans[span.parent_span_id].trace_id == span.trace_id
            return f"{path(spans[span.parent_span_id])} > {span.name}"

        return set(map(path, self.spans))


@contextmanager
def receivers() -> Iterator[Received]:
    received = Received()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            received.traceparents.append(self.headers["traceparent"])
            self.answer()

        def do_POST(self) -> None:
            data = gzip.decompress(self.rfile.read(int(self.headers["content-length"])))
            _, kind, item, *_ = map(json.loads, data.splitlines())
            if kind["type"] == "event":
                received.events.append(item)
            self.answer()

        def answer(self) -> None:
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http, ThreadPoolExecutor(1) as pool:
        collector = grpc.server(pool)
        add: Any = trace_service_pb2_grpc.add_TraceServiceServicer_to_server
        add(received, collector)
        port = collector.add_insecure_port("127.0.0.1:0")
        received.url = f"http://127.0.0.1:{http.server_port}"
        received.environment = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
            "DSN": f"http://key@127.0.0.1:{http.server_port}/1",
            "no_proxy": "127.0.0.1",
        }
        collector.start()
        threading.Thread(target=http.serve_forever, args=[0.02]).start()
        try:
            yield received
        finally:
            http.shutdown()
            collector.stop(None).wait()
