"""A program with two nodes, a client and another gRPC service, under a library for tracing.

The arguments are the library, "before" or "after" the import of raftify, and three free addresses.
The last line of the output has the names of the recorded spans, as JSON.
"""

# ruff: noqa: PLC0415 - the order of the imports is the subject of the test

from __future__ import annotations

import asyncio
import importlib
import json
import sys
from collections.abc import Callable
from typing import Any

import grpc

OWN_METHOD = "/shop.Shop/Echo"
SpanNames = Callable[[], list[str]]


def install_opentelemetry() -> SpanNames:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    # `opentelemetry-instrument` installs these four.
    library = importlib.import_module("opentelemetry.instrumentation.grpc")
    library.GrpcInstrumentorClient().instrument()
    library.GrpcInstrumentorServer().instrument()
    library.GrpcAioInstrumentorClient().instrument()
    library.GrpcAioInstrumentorServer().instrument()
    return lambda: [span.name for span in exporter.get_finished_spans()]


def install_sentry() -> SpanNames:
    import sentry_sdk
    from sentry_sdk.envelope import Envelope
    from sentry_sdk.integrations.grpc import GRPCIntegration
    from sentry_sdk.transport import Transport

    names: list[str] = []

    class Recorder(Transport):
        def capture_envelope(self, envelope: Envelope) -> None:
            for item in envelope.items:
                if item.type == "span":
                    names.extend(span["name"] for span in json.loads(item.get_bytes())["items"])

    def span_names() -> list[str]:
        sentry_sdk.flush()
        return names

    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        transport=Recorder,
        traces_sample_rate=1.0,
        integrations=[GRPCIntegration()],
    )
    return span_names


async def use_cluster(first: str, second: str) -> None:
    from benchmarks.node import Counter
    from raftify import Config, MemStorage, Raft, create_client

    config = Config.load()
    async with Raft.bootstrap(1, first, MemStorage(), Counter(), config):
        ticket = await Raft.request_id(second, first, config=config)
        node = Raft.bootstrap(ticket.reserved_id, second, MemStorage(), Counter(), config)
        async with node, create_client(second, config=config) as client:
            await node.join_cluster([ticket])
            await node.propose(b"a")
            await client.propose(b"b")
            await client.get_peers()


async def use_own_service(address: str) -> None:
    import sentry_sdk

    async def echo(request: bytes, _context: object) -> bytes:
        return request

    methods: Any = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("shop.Shop", methods)])
    server.add_insecure_port(address)
    await server.start()
    async with grpc.aio.insecure_channel(address) as channel:
        call: Any = channel.unary_unary(OWN_METHOD)
        # Sentry records the call of a client only inside another span.
        with sentry_sdk.start_span(name="request"):
            await call(b"a")
    await server.stop(5)


async def use_all(first: str, second: str, own: str) -> None:
    async with asyncio.timeout(20):
        await use_cluster(first, second)
        await use_own_service(own)


def main(library: str, order: str, *addresses: str) -> None:
    assert "raftify" not in sys.modules
    if order == "after":
        importlib.import_module("raftify.transport.grpc_transport")
    span_names = {"opentelemetry": install_opentelemetry, "sentry": install_sentry}[library]()
    asyncio.run(use_all(*addresses))
    sys.stdout.write(f"\n{json.dumps(span_names())}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
