"""The definition of effects, and the way of their outcomes to `then`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from msgspec import msgpack, structs
from pydantic import BaseModel

from addons.objects.tests.support.states import line_of
from addons.objects.tests.support.stepper import Notes, Stepper
from raftify.concurrency.tasks import BackgroundTasks
from raftify.concurrency.threads import ThreadWorker
from raftify.errors import ConfigError
from raftify_objects import EffectFailure, StoredAs, command, context, effect
from raftify_objects.jobs.effect_runs import EffectRuns
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.steps import EndEffect
from raftify_objects.state.definition import definition_of
from raftify_objects.store.jobs import JobRecord, JobState

results: list[object] = []


@effect(attempts=2)
async def take_result() -> Any:
    if isinstance(result := results.pop(), Exception):
        raise result
    return result


OS_ERROR = f"OSError (at test_outcomes.py:{line_of(take_result, 'raise')})"


@dataclass
class Lookalike:
    error: str
    key: str


class Model(BaseModel):
    amount: int


def release(hint: Any, *, takes_failure: bool = True) -> Any:
    def done(self: Notes, outcome: Any, label: str) -> None:
        self.note(f"{label} {outcome!r}")

    hint = hint | EffectFailure if takes_failure else hint
    done.__annotations__ = {"outcome": hint, "label": str}
    return type("Release", (Notes,), {"done": command(done)})


def started(kind: Any, *, has_then: bool = True) -> tuple[Stepper, JobRecord]:
    def schedule() -> None:
        job = context().schedule(None, take_result).named("a")
        if has_then:
            job.then(kind.done, "got")

    leader = Stepper(kind)
    leader.run(schedule)
    return leader, leader.claim().jobs[0]


async def attempt(leader: Stepper, job: JobRecord, result: object) -> EndEffect:
    results[:], logger = [result], logging.getLogger("effects")
    runs = EffectRuns(
        definition_of(leader.kind), lambda: ThreadWorker("effect"), BackgroundTasks(logger)
    )
    return await runs.attempt(job, leader.context())


@pytest.mark.parametrize(
    ("hint", "result"),
    [
        (Lookalike, Lookalike("a", "b")),
        (Model, Model(amount=5)),
        (Model | Lookalike | None, None),
        (str, ""),
        (None, None),
        (dict[str, str], {"error": "a", "key": "b"}),
        (dict[str, Any], {"a": [1, {"b": None}]}),
        (list[Model], [Model(amount=5)]),
    ],
)
async def test_then_can_tell_a_result_from_a_failure(hint: Any, result: object) -> None:
    leader, job = started(kind := release(hint))
    leader.step(await attempt(leader, job, result))
    leader.wait()
    assert (leader.notes, leader.stored(b"\0")) == ([f"got {result!r}"], {})
    leader, job = started(kind)
    leader.step(await attempt(leader, job, OSError("first")))
    leader.step(await attempt(leader, leader.wait(1).jobs[0], OSError("last")))
    leader.wait()
    assert leader.notes == [f"got {EffectFailure('OSError: last', job.key)!r}"]


@pytest.mark.parametrize(
    ("result", "cause"), [(5, "`outcome`"), ("x" * 270_000, "256 KiB")], ids=["type", "size"]
)
async def test_an_invalid_result_is_a_dead_letter_at_once(result: object, cause: str) -> None:
    leader, job = started(release(str))
    leader.step(await attempt(leader, job, result))
    assert not leader.wait(600).jobs
    assert (leader.job("a").state, leader.notes) == (JobState.DEAD, [])
    assert cause in leader.job("a").error


async def test_without_then_a_result_is_dropped_and_a_failure_is_a_dead_letter() -> None:
    leader, job = started(Notes, has_then=False)
    leader.step(await attempt(leader, job, asyncio.Event()))
    assert not leader.stored(b"\0")
    leader, job = started(Notes, has_then=False)
    leader.step(await attempt(leader, job, OSError()))
    leader.step(await attempt(leader, leader.wait(1).jobs[0], OSError()))
    assert (leader.jobs.counts(), leader.job("a").error) == ((0, 1), OS_ERROR)


@pytest.mark.parametrize(
    ("hint", "result"),
    [(str, "sent"), (None, None), (Lookalike, Lookalike("a", "b")), (Any, {"a": 1})],
)
async def test_if_then_takes_no_failure_an_operator_can_repeat_the_effect(
    hint: Any, result: object
) -> None:
    leader, job = started(release(hint, takes_failure=False))
    leader.step(await attempt(leader, job, OSError()))
    assert b"has not failed finally, after 1 attempts" in leader.step(Operate("retry", "a"))
    leader.step(await attempt(leader, leader.wait(1).jobs[0], OSError()))
    assert (leader.wait(600).jobs, leader.notes) == ([], [])
    assert (leader.jobs.counts(), leader.job("a").error) == ((0, 1), OS_ERROR)
    leader.step(Operate("retry", "a"))
    (again,) = leader.wait().jobs
    leader.step(await attempt(leader, again, result))
    leader.wait()
    assert (again.key, leader.notes, leader.stored(b"\0")) == (job.key, [f"got {result!r}"], {})


async def test_of_overlapping_attempts_only_the_first_result_counts() -> None:
    leader, first = started(release(str))
    (second,) = leader.wait(1).jobs
    for job, result in (first, OSError()), (first, "one"), (second, "two"), (second, OSError()):
        leader.step(await attempt(leader, job, result))
    leader.wait()
    assert (leader.notes, leader.stored(b"\0")) == (["got 'one'"], {})


def cancel(leader: Stepper, *, force: bool = False) -> bool:
    answers: list[bool] = []
    leader.run(lambda: answers.append(context().cancel("a", force=force)))
    return answers[0]


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("phase", ["running", "failed", "dead", "retried", "ended", "claimed"])
async def test_an_effect_that_has_begun_delivers_its_result(phase: str, is_replaced: bool) -> None:
    leader, job = started(release(str, takes_failure=False))
    success = await attempt(leader, job, "paid")
    if phase in ("failed", "dead", "retried"):
        leader.step(structs.replace(success, error="timeout", is_fatal=phase != "failed"))
    if phase == "retried":
        leader.step(Operate("retry", "a"))
    if phase in ("ended", "claimed"):
        leader.step(success)
    timers = leader.claim().jobs if phase == "claimed" else []
    assert not cancel(leader)
    if is_replaced:
        leader.run(lambda: context().schedule(None, take_result).named("a"))
        assert cancel(leader)  # the new job has not begun
    leader.step(success)
    for timer in timers:
        leader.run_timer(timer)
    leader.wait()
    assert (leader.notes, leader.stored(b"\0")) == (["got 'paid'"], {})


async def test_force_deletes_an_effect_that_has_begun() -> None:
    leader, job = started(release(str))
    assert (cancel(leader), cancel(leader, force=True)) == (False, True)
    leader.step(await attempt(leader, job, "paid"))
    leader.wait()
    assert (leader.notes, leader.stored(b"\0")) == ([], {})


async def test_the_result_reaches_the_next_release_and_its_failure_repeats_no_effect() -> None:
    class Next(Notes):
        @command
        def done(
            self,
            result: Annotated[int | EffectFailure, StoredAs("outcome")],
            label: str,
            unit: str = "kg",
        ) -> None:
            self.note(f"{label} {result} {unit}")

    leader, job = started(release(int))
    leader.kind = Notes
    assert "has no command `done`" in (await attempt(leader, job, 5)).error
    assert results == [5]
    leader.kind = Next
    leader.step(await attempt(leader, job, 5))
    leader.kind = Notes
    assert not leader.wait(1).jobs
    leader.kind = Next
    assert not leader.wait(1).jobs
    assert leader.notes == ["got 5 kg"]


async def test_an_effect_with_outdated_arguments_blames_another_release() -> None:
    leader, job = started(Notes, has_then=False)
    job = structs.replace(job, effect_call=msgpack.encode(["take_result", {"removed": 1}]))
    assert "Another release has stored this job" in (await attempt(leader, job, 5)).error


def generator() -> Iterator[int]:
    yield 1


def method(self: object) -> None: ...


def without_hint(amount) -> None: ...  # type: ignore[no-untyped-def]


def define_in_another_module() -> None:
    exec("@effect\ndef take_result(): ...", {"__name__": "other", "effect": effect})


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: effect(attempts=0), "attempts must be"),
        (lambda: effect(timeout=0), "timeout must be"),
        (lambda: effect(concurrency=0), "concurrency must be"),
        (lambda: effect(generator), "without `yield`"),
        (lambda: effect(lambda: None), "needs a function"),
        (lambda: effect(method), "define it outside of the class"),
        (lambda: effect(without_hint), "`amount` of without_hint has no type hint"),
        (define_in_another_module, "both have an effect take_result"),
    ],
)
def test_an_invalid_effect_is_explained(mistake: Callable[[], object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        mistake()
