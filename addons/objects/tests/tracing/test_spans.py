"""The spans of calls and jobs in a simulated cluster. The other files have real processes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import msgpack
from opentelemetry import trace
from opentelemetry.sdk.trace import Span

from addons.objects.tests.locks.depot import Depot, client_of, use
from addons.objects.tests.support.spans import Spans
from addons.objects.tests.support.states import Members, all_records, replicated
from raftify.errors import UnsupportedCommand
from raftify_objects import (
    CommandFailed,
    EffectFailure,
    State,
    Table,
    command,
    context,
    effect,
    query,
)
from raftify_objects.state.definition import definition_of
from raftify_objects.tracing import MAX_DEPTH, decode_context, encode_context


@effect(attempts=2)
async def mail_parcel(address: str) -> str:
    await asyncio.sleep(3600 if address == "far away" else 0.1)
    if not address:
        raise ConnectionError("no address")
    return "sent"


class Post(State):
    events: Table[int, str]

    @command
    def note(self, text: str) -> int:
        self.events[len(self.events)] = text
        return len(self.events)

    @command
    def send(self, address: str) -> None:
        job = context().schedule(timedelta(seconds=5), mail_parcel, address)
        job.named("parcel").then(Post.sent)

    @command
    def sent(self, outcome: str | EffectFailure) -> None:
        self.note(outcome if isinstance(outcome, str) else outcome.error)

    @command
    def again(self) -> None:
        context().schedule(timedelta(seconds=0.1), Post.again)

    @command
    def broken(self) -> None:
        raise KeyError("missing")

    @command(raises=(KeyError,))
    def refuse(self) -> None:
        raise KeyError("missing")

    @query
    def count(self) -> int:
        return len(self.events)


class TickingPost(Post):
    @command(every=timedelta(seconds=1))
    def tick(self) -> None:
        context().schedule(None, Post.note, "tick")


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[Spans]:
    spans = Spans()
    monkeypatch.setattr("raftify_objects.tracing.global_provider", lambda: spans.provider)
    yield spans
    spans.provider.shutdown()


async def call_inside(members: Members, parent: trace.SpanContext, *call: Any) -> Any:
    async def run(member: Any) -> Any:
        with trace.use_span(trace.NonRecordingSpan(parent)):
            return await member.call(*call)

    return await members.callers[(await members.roles())[1]].run(run)


def remote_span(flags: int, *state: tuple[str, str]) -> trace.SpanContext:
    return trace.SpanContext(7, 8, True, trace.TraceFlags(flags), trace.TraceState(state))


@pytest.mark.parametrize(("address", "attempts"), [("Main Street", 1), ("", 2)])
@replicated(Post)
async def test_a_trace_reaches_the_jobs_of_a_command_after_a_failover(
    members: Members, spans: Spans, address: str, attempts: int
) -> None:
    leader, follower, _ = await members.roles()
    await members.call(follower, Post.send, address)
    await leader.stop()
    await asyncio.sleep(10)
    parent = "call Post.send > command Post.send"
    effects = [f"{parent} > effect mail_parcel"] * attempts
    assert spans.paths() == ["call Post.send", parent, *effects, f"{parent} > timer Post.sent"]
    last = spans.named("effect mail_parcel")[-1]
    assert (last.attributes["raftify.attempt"], last.status.is_ok) == (attempts, bool(address))


@replicated(Post)
async def test_a_repetition_on_the_next_leader_stays_in_its_trace(
    members: Members, spans: Spans
) -> None:
    leader, follower, _ = await members.roles()
    await members.call(follower, Post.note, "opens the session")
    spans.exporter.clear()
    call = asyncio.create_task(members.call(follower, Post.note, "a"))
    while not spans.named("command Post.note"):  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.00001)
    members.cluster.network.isolate(leader.name)
    assert await call == 2
    assert spans.paths() == ["call Post.note", *["call Post.note > command Post.note"] * 2]


@replicated(Depot, 1, invariants=False)
async def test_only_the_request_and_the_release_of_a_lock_have_spans(
    members: Members, spans: Spans
) -> None:
    async with client_of(members) as client:
        await asyncio.gather(*(use(client.lock("a", ttl=0.5), 1) for _ in range(2)))
    names = {path.rpartition(".")[2] for path in spans.paths()}
    assert names == {"raftify_request_lock", "raftify_release_lock"}


@replicated(Post)
async def test_reads_and_failures(members: Members, spans: Spans) -> None:
    follower = (await members.roles())[1]

    def inner(_post: Post) -> None:
        spans.provider.get_tracer("test").start_span("own").end()

    inner.__qualname__ = "inner"
    await members.read(follower, Post.count)
    await members.read(follower, inner)
    with pytest.raises(CommandFailed):
        await members.call(follower, Post.broken)
    assert [path for path in spans.paths() if ">" in path] == [
        "call Post.broken > command Post.broken",
        "read Post.count > query Post.count",
        "read inner > own",
    ]
    (failed,) = spans.named("command Post.broken")
    assert failed.status.description == "KeyError: 'missing'"
    assert 'raise KeyError("missing")' in failed.events[0].attributes["exception.stacktrace"]
    assert spans.named("call Post.broken")[0].attributes["error.type"] == "CommandFailed"


@replicated(Post, 1)
async def test_a_declared_exception_is_an_error_only_for_the_caller(
    members: Members, spans: Spans
) -> None:
    with pytest.raises(KeyError):
        await members.call(await members.cluster.leader(), Post.refuse)
    (span,) = spans.named("command Post.refuse")
    assert (span.status.is_ok, span.events) == (True, ())
    assert spans.named("call Post.refuse")[0].attributes["error.type"] == "KeyError"


@replicated(Post, 1)
async def test_the_span_of_a_hanging_effect_has_the_timeout(members: Members, spans: Spans) -> None:
    await members.call(await members.cluster.leader(), Post.send, "far away")
    await members.cluster.until(lambda: bool(spans.named("effect mail_parcel")), 100)
    (span,) = spans.named("effect mail_parcel")
    assert span.status.description.startswith("TimeoutError: no result after")
    assert "far away" in span.events[0].attributes["exception.stacktrace"]


@replicated(Post)
async def test_a_failure_is_logged_in_its_span(members: Members, spans: Spans) -> None:
    logged = []

    def note_span(record: logging.LogRecord) -> bool:
        if record.exc_info:
            logged.append(trace.get_current_span().get_span_context().span_id)
        return True

    leader = await members.cluster.leader()
    with patch.object(logging.getLogger("raftify"), "filters", [note_span]):
        with pytest.raises(CommandFailed):
            await members.call(leader, Post.broken)
        await members.call(leader, Post.send, "")
        await asyncio.sleep(6)
    names = "command Post.broken", "effect mail_parcel"
    assert logged == [spans.named(name)[0].context.span_id for name in names]


@replicated(Post)
async def test_a_key_and_a_name_match_in_another_trace(members: Members, spans: Spans) -> None:
    first, second, _ = members.callers.values()
    for member in first, second:
        assert await member.run(lambda m: m.with_options(key="k").call(Post.note, "a")) == 1
        await member.run(lambda m: m.call(Post.send, "Main Street"))
    await asyncio.sleep(6)
    assert len({span.context.trace_id for span in spans.named("call Post.note")}) == 2
    assert await members.agreed(lambda post: [*post.events.values()]) == ["a", "sent"]


@pytest.mark.parametrize("is_sampled", [True, False])
@replicated(Post)
async def test_a_timer_that_schedules_itself_begins_new_traces(
    members: Members, spans: Spans, is_sampled: bool
) -> None:
    await call_inside(members, remote_span(is_sampled), Post.again)
    await asyncio.sleep(3)
    timers = spans.named("timer Post.again")
    first_trace = [span for span in timers if span.context.trace_id == 7]
    assert len(first_trace) == (MAX_DEPTH if is_sampled else 0)
    assert len(spans.named("call Post.again")) == is_sampled
    roots = [span for span in timers if span.parent is None]
    assert [root.links[0].context.trace_id for root in roots[:2]] == [7, roots[0].context.trace_id]


@replicated(TickingPost)
async def test_each_run_of_a_periodic_command_is_a_trace(members: Members, spans: Spans) -> None:
    await asyncio.sleep(2.5)
    root = "timer TickingPost.tick"
    assert spans.paths() == [root] * 2 + [f"{root} > timer TickingPost.note"] * 2


@replicated(Post)
async def test_the_context_of_a_caller_is_foreign_data(
    members: Members, spans: Spans, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await members.cluster.leader()
    method = definition_of(Post).commands["send"]
    valid = encode_context(remote_span(1))
    states = [b"\xff\n,=,A=b,a=1,a=2,b= ", b"a=b," * 60, b"a=" + bytes(1 << 20)]
    contexts = [b"", b"x", bytes(26), valid[:-1] + b"\xff", "text", {"a": [1]}, None]

    async def send(ending: bytes) -> None:
        call = b"\x93" + method.encode_call(("Main Street",), {})[1:] + ending
        caller = members.callers[leader]
        method.decode_result(await caller.run(lambda member: member._connected()[1].propose(call)))

    for value in (*contexts, *(valid + state for state in states)):
        await send(msgpack.encode(value))
        assert max(map(len, all_records(leader.machine).values())) < 1000
    for ending in (b"", b"\xc1", b"\xc4\xff", b"\x91" * 100_000):
        with pytest.raises(UnsupportedCommand):
            await send(ending)
    parents = [span.parent for span in spans.named("command Post.send")]
    assert [p and p.trace_state.to_header() for p in parents] == [*[None] * 7, "a=2", "a=b", None]
    assert [record for record in caplog.records if record.name.startswith("opentelemetry")] == []


def test_a_long_trace_state_loses_its_oldest_entries() -> None:
    span = remote_span(1, *((name, "x" * 100) for name in "abcd"))
    assert [*decode_context(encode_context(span))[0].trace_state] == ["a", "b"]


@pytest.mark.parametrize("method", ["start", "end"])
@replicated(Post)
async def test_an_exception_of_the_provider_changes_no_result(
    members: Members, spans: Spans, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    error = {"start": OSError, "end": EOFError}[method]
    with patch.object(Span, method, side_effect=error):
        assert await members.call((await members.roles())[1], Post.note, "a") == 1
    assert caplog.text.count(f"the tracer provider raised {error.__name__}") == 1
