"""The spans of a child, when the child or the member has a problem."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from opentelemetry.sdk.trace import Tracer

from raftify import CommandFailed, QueryFailed
from raftify.objects.processes import logs
from raftify.objects.processes.channel import receive
from raftify.objects.tracing import child_tracer, forwarding
from raftify.objects.tracing.forwarding import AskProvider
from tests.integration.tracing.store import Store
from tests.objects.processes.single import single
from tests.support.spans import Spans

pytestmark = pytest.mark.real


@pytest.fixture
def spans() -> Iterator[Spans]:
    """Gives the children of this process a provider. The calls themselves have no spans."""
    spans = Spans()
    with patch.object(forwarding, "global_provider", return_value=spans.provider):
        yield spans


async def test_spans_survive_a_crash_and_do_not_wait_for_a_log_handler(
    spans: Spans, tmp_path: Path
) -> None:
    is_released = threading.Event()
    logger = logging.getLogger("store")
    async with single(Store, tmp_path) as started:
        node: Any = started.with_options(timeout=20)
        with patch.object(logger, "filters", [lambda _: is_released.wait(50)]):
            try:
                await node.call(Store.warn)
                await node.call(Store.step, None)
            finally:
                is_released.set()
        with pytest.raises(CommandFailed):
            await node.call(Store.crash)
        with pytest.raises(QueryFailed):
            await node.read(Store.crash_in_query)
        with pytest.raises(CommandFailed):
            await node.call(Store.hang)
    for name in ("command Store.crash", "query Store.crash_in_query"):
        cause = f"the process of {name.split()[1]} has ended with the exit code 3"
        assert spans.named(name)[0].status.description == f"ChildProcessError: {cause}"
    (hung,) = spans.named("command Store.hang")
    assert "Store.hang has exceeded its time limit" in hung.status.description
    assert "time.sleep(0.01)" in hung.events[0].attributes["exception.stacktrace"]
    assert spans.named("command Store.step")[0].status.is_ok


@pytest.fixture
async def sender() -> AsyncIterator[Any]:
    """The child's end of a socket, in this process."""
    member = logs.ChildLogs()
    with member.connect() as end:
        yield logs._Sender(end)
    await member.close()


@pytest.mark.parametrize("received_bytes", [0, 8])
async def test_an_interrupted_question_does_not_disturb_the_next_one(
    spans: Spans, sender: Any, received_bytes: int
) -> None:
    def interrupt(end: socket.socket, *limit: int) -> bytearray:
        if limit:  # the member's thread
            return receive(end, *limit)
        end.recv(received_bytes)
        raise asyncio.CancelledError

    with patch.object(logs, "receive", interrupt), pytest.raises(asyncio.CancelledError):
        sender.ask(AskProvider(), default=False)
    assert child_tracer._Provider(sender).get_tracer("test").start_span("next").is_recording()


async def test_the_member_ends_the_oldest_of_too_many_open_spans(spans: Spans, sender: Any) -> None:
    tracer = child_tracer._Provider(sender).get_tracer("test")
    with patch.object(forwarding, "_MAX_OPEN_SPANS", 2):
        for name in "abc":
            tracer.start_span(name, attributes={"huge": 1 << 80, "text": "\ud800"})
    assert spans.paths() == ["a"]


async def test_a_span_is_current_in_a_block_and_in_a_decorated_function(
    spans: Spans, sender: Any
) -> None:
    tracer = child_tracer._Provider(sender).get_tracer("test")

    @tracer.start_as_current_span("plain")
    def fail() -> None:
        raise KeyError("a")

    @tracer.start_as_current_span("async")
    async def wait_and_fail() -> None:
        await asyncio.sleep(0)
        fail()

    with tracer.start_as_current_span("block"):
        for _ in range(2):
            with pytest.raises(KeyError):
                await wait_and_fail()
    sender.ask(AskProvider(), default=False)  # the member has handled all earlier messages
    assert spans.paths() == ["block", *["block > async"] * 2, *["block > async > plain"] * 2]
    assert spans.named("plain")[0].status.description == "KeyError: 'a'"


async def test_a_private_provider_of_a_child_keeps_its_spans(spans: Spans, sender: Any) -> None:
    of_child = Spans()
    private = Spans()
    with (
        patch.object(Tracer, "start_span", Tracer.start_span),  # restores the method
        patch.object(child_tracer, "global_provider", return_value=of_child.provider),
    ):
        child_tracer.install(sender)
        of_child.provider.get_tracer("shop").start_span("global").end()
        private.provider.get_tracer("library").start_span("private").end()
    sender.ask(AskProvider(), default=False)
    assert (spans.paths(), of_child.paths(), private.paths()) == (["global"], [], ["private"])
    assert spans.named("global")[0].instrumentation_scope.name == "shop"
