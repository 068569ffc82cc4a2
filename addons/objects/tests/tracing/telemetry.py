"""Configures logging, Sentry and tracing as a user would, for the receivers in the environment."""

from __future__ import annotations

import logging
import os
import urllib.request
from typing import Any

import sentry_sdk
from opentelemetry import propagate, trace
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from sentry_sdk.integrations.logging import LoggingIntegration


def set_provider() -> None:
    provider = TracerProvider()
    # With this delay, only the exit of a process sends its spans.
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(), schedule_delay_millis=1e6))
    trace.set_tracer_provider(provider)


def instrument_http() -> None:
    """Patch an HTTP client, like the packages opentelemetry-instrumentation-*."""
    original = urllib.request.urlopen
    tracer = trace.get_tracer("http")

    def urlopen(url: str) -> Any:
        with tracer.start_as_current_span("GET", kind=trace.SpanKind.CLIENT):
            headers: dict[str, str] = {}
            propagate.inject(headers)
            return original(urllib.request.Request(url, headers=headers))

    vars(urllib.request)["urlopen"] = urlopen


def add_span_id(record: logging.LogRecord) -> bool:
    record.span = trace.get_current_span().get_span_context().span_id
    return True


def setup() -> None:
    logging.basicConfig(format="own format: %(message)s in %(span)x")
    logging.root.handlers[0].addFilter(add_span_id)
    integration = LoggingIntegration(event_level=logging.ERROR)
    sentry_sdk.init(os.environ["DSN"], integrations=[integration], auto_enabling_integrations=False)
    if not os.environ.get("PROVIDER_AT_IMPORT"):
        set_provider()
    instrument_http()
