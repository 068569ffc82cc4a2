"""The limit for equal failures, and the stacks in their records."""

from __future__ import annotations

import asyncio
import logging
import threading
import traceback
from collections.abc import Callable

import pytest

from raftify.errors.tracebacks import Frame, user_frame
from raftify_objects import failures
from raftify_objects.failures import Failure, Repetitions, log_failure
from raftify_objects.tracebacks import parse_stack


def caught(function: Callable[[], object]) -> BaseException:
    try:
        function()
    except BaseException as error:  # noqa: BLE001
        return error
    raise AssertionError


def test_the_next_record_has_the_omitted_repetitions(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    failures._repetitions = Repetitions(clock=lambda: now)
    error = caught(lambda: 1 / 0)
    for now in (0, 1, 59, 60, 200):  # noqa: B007 - the clock reads it
        log_failure("Shop.buy", error)
    log_failure("Shop.sell", error)
    text = "raised ZeroDivisionError: division by zero"
    assert caplog.messages == [
        f"Shop.buy {text}",
        f"Shop.buy {text} (2 repetitions were not logged)",
        f"Shop.buy {text}",
        f"Shop.sell {text}",
    ]


def test_the_counts_need_limited_memory() -> None:
    repetitions = Repetitions()
    for number in range(2 * failures._MAX_FAILURES):
        repetitions.add(Failure(str(number), "OSError", ()))
    assert len(repetitions._counts) == failures._MAX_FAILURES


def test_a_record_has_no_variables_and_few_frames(caplog: pytest.LogCaptureFixture) -> None:
    def recurse(card: str) -> None:
        recurse(card)

    error = caught(lambda: recurse("4111"))
    original = error.__traceback__
    log_failure("Shop.buy", error)
    (record,) = caplog.records
    assert record.exc_info is not None
    frames = [frame for frame, _ in traceback.walk_tb(record.exc_info[2])]
    assert len(frames) < 100
    assert not any(frame.f_locals for frame in frames)
    assert record.exc_info[1] is error
    assert error.__traceback__ is original


def test_a_filter_that_raises_does_not_fail_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("raftify"), "filters", [lambda _: 1 / 0])
    assert log_failure("Shop.buy", caught(lambda: int("x"))).startswith("test_failures.py:")


class NoTextError(Exception):
    def __str__(self) -> str:
        raise NotImplementedError


def test_unusual_exceptions_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    error = NoTextError()
    error.__context__ = ExceptionGroup("a cycle", [KeyError()])
    error.__context__.__context__ = error
    log_failure("Shop.buy", error)
    log_failure("Shop.buy", ValueError("x" * 10**6))
    no_text, long = caplog.messages
    assert "<str() of a NoTextError has failed>" in no_text
    assert len(long) < 10_000


def test_the_place_is_in_the_program_and_not_in_a_library() -> None:
    library = Frame("/env/site-packages/httpx/client.py", 1, "post")
    standard = Frame(traceback.__file__, 1, "f")
    generated = Frame("<string>", 1, "__init__")
    for directory in ("/app", "/env/site-packages/shop"):
        outer = Frame(f"{directory}/shop.py", 1, "buy")
        inner = Frame(f"{directory}/prices.py", 2, "total")
        assert user_frame([standard, outer, inner, generated, library, standard]) == inner


def test_the_start_of_a_thread_or_a_child_is_not_the_users_code() -> None:
    ours = Frame(failures.__file__, 1, "run")
    installed = Frame("/env/site-packages/shop/shop.py", 1, "buy")
    sentry = Frame("/env/site-packages/sentry_sdk/threading.py", 1, "run")
    thread = [Frame(threading.__file__, 1, "_bootstrap"), sentry]
    for start in (thread, [Frame("<string>", 1, "<module>")]):
        assert user_frame([*start, ours]) is None
        assert user_frame([*start, ours, installed]) == installed


def test_the_stack_of_a_crash_is_that_of_the_users_thread() -> None:
    text = (
        "Fatal Python error: Segmentation fault\n\n"
        "Thread 0x01 (most recent call first):\n"
        '  File "/app/caf\\xe9.py", line 7 in total\n'
        '  File "/app/shop.py", line 3 in buy\n\n'
        "Current thread 0x02 (most recent call first):\n"
        f'  File "{asyncio.__file__}", line 1 in run\n'
    )
    assert parse_stack(text) == [Frame("/app/shop.py", 3, "buy"), Frame("/app/café.py", 7, "total")]
    assert parse_stack("") == []


def test_the_stack_of_a_blocked_child_is_not_that_of_a_librarys_thread() -> None:
    text = (
        "Thread 0x01 (most recent call first):\n"
        '  File "/env/site-packages/kafka/sender.py", line 7 in run\n\n'
        "Thread 0x02 (most recent call first):\n"
        '  File "/app/shop.py", line 3 in charge\n'
        f'  File "{failures.__file__}", line 1 in run\n'
    )
    assert parse_stack(text)[-1] == Frame("/app/shop.py", 3, "charge")
