"""A class that creates spans. With PROVIDER_AT_IMPORT, its import creates a gRPC exporter."""

from __future__ import annotations

import asyncio
import logging
import os
import time
import urllib.request
from datetime import timedelta
from typing import Any

import grpc
from opentelemetry import trace

from raftify_objects import State, command, context, effect, query

if os.environ.get("PROVIDER_AT_IMPORT"):
    from addons.objects.tests.tracing.telemetry import set_provider

    set_provider()

EXPORT = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
tracer = trace.get_tracer("store")
logger = logging.getLogger("store")


@effect
def fetch_receipt(url: str) -> str:
    # gRPC must work in a child, also if the import has created an exporter.
    collector = os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"].removeprefix("http://")
    with grpc.insecure_channel(collector) as channel:
        export: Any = channel.unary_unary(EXPORT)
        export(b"", timeout=20)
    with urllib.request.urlopen(url) as response:
        return str(response.read().decode())


@effect
@tracer.start_as_current_span("decorated")
async def send_receipt() -> None:
    await asyncio.sleep(0)
    tracer.start_span("after await").end()


class Store(State):
    steps: int = 0

    @command
    def buy(self, url: str) -> None:
        with tracer.start_as_current_span("unnamed", attributes={"sizes": (1, 2)}) as span:
            span.update_name("price")
            span.set_attribute("cents", 250)
            span.add_event("discount")
        logger.warning("bought")
        context().schedule(timedelta(milliseconds=1), Store.step, "timer")
        context().schedule(None, fetch_receipt, url).then(Store.step)
        context().schedule(None, send_receipt).then(Store.step)

    @command
    def step(self, result: str | None) -> None:
        self.steps += 1

    @query
    def count(self) -> int:
        with tracer.start_as_current_span("counting"):
            return self.steps

    @command
    def broken(self) -> None:
        raise KeyError("missing")

    @command
    def report(self) -> None:
        import sentry_sdk  # noqa: PLC0415 - a slow import

        sentry_sdk.capture_message("reported")
        logger.error("logged")

    @command(time_limit=1)
    def hang(self) -> None:
        with tracer.start_as_current_span("loop"):
            while True:
                time.sleep(0.01)
