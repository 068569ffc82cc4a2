"""The limit for equal failures, and the copies of exceptions and stacks."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import traceback
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from msgspec import msgpack

from raftify.errors.tracebacks import ErrorCopy, Frame, parse_stack, stack_of, user_frame
from raftify.objects import failures
from raftify.objects.failures import Failure, FailureLog, Failures, log_failure, write_record
from raftify.objects.server import logs
from raftify.objects.server.channel import frame


def caught(function: Callable[[], object]) -> BaseException:
    try:
        function()
    except BaseException as error:  # noqa: BLE001
        return error
    raise AssertionError


def transferred(error: BaseException) -> BaseException:
    return msgpack.decode(msgpack.encode(ErrorCopy.of(error)), type=ErrorCopy).rebuild()


def test_the_next_record_has_the_omitted_repetitions(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    Failures.log = FailureLog(write_record, clock=lambda: now)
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
    log = FailureLog(lambda *_: None)
    for number in range(2 * failures._MAX_FAILURES):
        log.add(Failure(str(number), "OSError", ()), "", OSError())
    assert len(log._repetitions._counts) == failures._MAX_FAILURES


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


@pytest.mark.parametrize(
    "error",
    [
        KeyError("a"),
        KeyError(),
        SystemExit(3),
        asyncio.CancelledError(),
        caught(lambda: open("/no/such/file")),  # noqa: PTH123, SIM115
        caught(b"\xff".decode),
        caught(lambda: SimpleNamespace().name),
        caught(lambda: __import__("no_such_module")),
        caught(lambda: msgpack.decode(b"")),
        BaseExceptionGroup("all", [SystemExit(), ExceptionGroup("some", [KeyError(1)])]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_copy_has_the_same_text_and_stack(error: BaseException) -> None:
    copy = transferred(error)
    assert traceback.format_exception_only(copy) == traceback.format_exception_only(error)
    assert stack_of(copy) == stack_of(error)


def test_unusual_exceptions_can_be_copied() -> None:
    error = ValueError("\ud800" + "x" * 10**6)
    error.__context__ = NoTextError()
    error.__context__.__context__ = error
    error.__context__.__cause__ = caught(lambda: compile("(", "rule", "eval"))
    text = "".join(traceback.format_exception(transferred(error)))
    assert len(text) < 10_000
    assert "SyntaxError: '(' was never closed (rule, line 1)" in text
    assert "NoTextError: <str() of a NoTextError has failed>" in text


@pytest.mark.parametrize("base", ["exec", "type", "ExceptionGroup", "no_such_name"])
def test_a_copy_selects_no_code(base: str) -> None:
    error = ErrorCopy("this", "Zen", base, "1 / 0", [Frame("this.py", 1, "f", "this")]).rebuild()
    assert type(error).__mro__[1] is Exception
    assert "this" not in sys.modules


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


@pytest.mark.real
@pytest.mark.parametrize("data", [b"\xff" * 8, frame("text"), frame({"type": "_Record"})])
async def test_invalid_bytes_end_only_the_log_of_their_child(data: bytes) -> None:
    child_logs = logs.ChildLogs()
    with child_logs.connect() as end:
        end.settimeout(10)
        end.sendall(data)
        assert end.recv(1) == b""
    await child_logs.close()


def test_the_records_of_children_get_a_share_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: 1000 + sum(pauses), sleep=pauses.append)
    monkeypatch.setattr(logs, "time", clock)
    child_logs = logs.ChildLogs()
    for _ in range(5):
        child_logs._pause(0.25)
    assert pauses == [1, 1, 1]
