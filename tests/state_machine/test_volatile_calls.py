"""A check refuses the clock, chance and `set.pop` of the program, and nothing else."""

import asyncio
import cProfile
import functools
import gc
import inspect
import io
import logging
import pickle
import random
import secrets
import sys
import tempfile
import threading
import time
import uuid
import weakref
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime
from pathlib import Path
from time import time as imported_time
from types import ModuleType

import pytest
import time_machine

import raftify
from raftify import DataclassStateMachine, RejectEntry
from raftify.errors.tracebacks import place_of
from raftify.state_machine.checks import CallChecks
from raftify.state_machine.volatile import CheckFailed, VolatileCalls
from raftify.testing import FakeClock
from tests.support import unknown_library

# The checks and the place of an error recognize a library by the path of its file.
library = ModuleType("unknown_library")
library.__file__ = str(Path("/site-packages/unknown_library.py"))
exec(compile(inspect.getsource(unknown_library), library.__file__, "exec"), vars(library))


@dataclass
class Plain(DataclassStateMachine):
    def apply(self, line):
        return line(self)

    def on_collection(self, _phase, _details):
        stamp()


@dataclass
class Waiting(Plain):
    async def apply(self, line):
        await asyncio.sleep(0)
        return line(self)


@dataclass
class Stamped:
    created: float = field(default_factory=time.time)


class OwnFormatter(logging.Formatter):
    def format(self, record):
        return f"{datetime.now(UTC)} {uuid.uuid4()}"


class Garbage:
    def __del__(self):
        time.time()


def log(_):
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(OwnFormatter())
    handler.handle(logging.makeLogRecord({}))


def swallow(_):
    with suppress(Exception):
        time.time()


def convert(_):
    try:
        uuid.uuid4()
    except ValueError as error:
        raise RejectEntry("invalid") from error


def local(_):
    with raftify.not_replicated():
        time.time()


def local_id(_):
    with raftify.not_replicated():
        return library.new_id()


def stamp(*_):
    """Use the clock and chance, and return nothing."""
    time.time()
    uuid.uuid4()


@dataclass
class Renewed:
    __post_init__ = stamp


def collect(machine):
    gc.callbacks.append(callback := machine.on_collection)
    try:
        gc.collect(0)
    finally:
        gc.callbacks.remove(callback)


def free(register):
    class Watched: ...

    reference = register(watched := Watched(), stamp)
    del watched
    return reference


def seed_later(_):
    generator = random.Random()
    generator.seed(7)
    return generator.random()


def use_scratch_folder(_):
    with tempfile.TemporaryDirectory() as folder:
        return bool(folder)


RENEWED = Renewed()
CLOCK, CHANCE, LIBRARY = "self.now", "self.random", "from a library"
REFUSED = {
    "time": (lambda _: time.time(), CLOCK),
    "imported time": (lambda _: imported_time(), CLOCK),
    "monotonic": (lambda _: time.monotonic(), CLOCK),
    "now": (lambda _: datetime.now(UTC), CLOCK),
    "today": (lambda _: date.today(), CLOCK),  # noqa: DTZ011
    "default of a field": (lambda _: Stamped(), CLOCK),
    "caught": (swallow, CLOCK),
    "after a local block": (lambda machine: (local(machine), time.time()), CLOCK),
    "uuid4": (lambda _: uuid.uuid4(), CHANCE),
    "converted": (convert, CHANCE),
    "random": (lambda _: random.random(), CHANCE),
    "shuffle": (lambda _: random.shuffle([1, 2, 3]), CHANCE),
    "token": (lambda _: secrets.token_hex(), CHANCE),
    "pop": (lambda _: {"a", "b"}.pop(), "`min`"),
    "uuid1": (lambda _: uuid.uuid1(), f"{CLOCK}|{CHANCE}"),
    "no seed": (lambda _: random.Random().randint(1, 6), CHANCE),
    "system random": (lambda _: random.SystemRandom().random(), CHANCE),
    "decorator": (lambda _: library.traced(stamp)(), CLOCK),
    "decorator object": (lambda _: library.Retried(stamp)(), CLOCK),
    "decorators": (lambda _: library.traced(library.Retried(library.traced(stamp)))(), CLOCK),
    "singledispatch": (lambda _: functools.singledispatch(stamp)(1), CLOCK),
    "replace": (lambda _: replace(RENEWED), CLOCK),
    "result of a callback": (lambda _: library.call(lambda: uuid.uuid4().hex), LIBRARY),
    "text of a library": (lambda _: library.hash_password("secret"), LIBRARY),
    "bytes of a library": (lambda _: library.salt(), LIBRARY),
    "int of a library": (lambda _: library.roll(), LIBRARY),
    "float of a library": (lambda _: library.jitter(2), LIBRARY),
    "UUID of a library": (lambda _: library.new_id(), LIBRARY),
}
ALLOWED = {
    "logging": log,
    "perf_counter": lambda _: time.perf_counter(),
    "seed": lambda _: random.Random(7).choice("ab"),
    "uuid5": lambda _: uuid.uuid5(uuid.NAMESPACE_DNS, "a"),
    "wait": lambda _: threading.Event().wait(0.001),
    "only item": lambda _: {"a"}.pop(),
    "list": lambda _: ["a", "b"].pop(),
    "finalizer": lambda _: bool(Garbage()),
    "callback of the collector": collect,
    "callback of a weak reference": lambda _: free(weakref.ref),
    "weakref.finalize": lambda _: free(weakref.finalize),
    "later seed": seed_later,
    "unpickled generator": lambda _: pickle.loads(pickle.dumps(random.Random(7))).random(),
    "given time": lambda machine: time.strftime("%Y", time.gmtime(machine.now.timestamp())),
    "scratch folder": use_scratch_folder,
    "processor of a log": lambda _: library.Logger(stamp).info("text"),
    "decorated processor": lambda _: library.Logger(library.traced(stamp)).info("text"),
    "callback of a decorator": lambda _: library.reported(lambda: None, stamp)(),
    "lazy value of a log": lambda _: library.log_lazily(lambda: uuid.uuid4().hex),
    "id of a logged event": lambda _: library.capture("text"),
    "id of a queued event": lambda _: library.enqueue("text"),
    "span": lambda _: library.start_span(),
    "sampled metric": lambda _: library.count(),
    "traced text": lambda _: library.traced(lambda: "text")(),
    "sampled text": lambda _: library.sampled(lambda: "text")(),
    "local chance of a library": local_id,
    "local block": local,
    "own values": lambda machine: (machine.now, machine.random.choice("ab"), machine.uuid4()),
}
machines = pytest.mark.parametrize("kind", [Plain, Waiting])


async def run(checks, line):
    with FakeClock():
        result = checks.apply(line)
        return await result if asyncio.iscoroutine(result) else result


@machines
@pytest.mark.parametrize("name", REFUSED)
async def test_a_volatile_call_is_refused_with_its_line_and_advice(kind, name):
    line, advice = REFUSED[name]
    with pytest.raises(CheckFailed, match=advice) as failure:
        await run(CallChecks(kind()), line)
    assert place_of(failure.value).startswith("test_volatile_calls.py:")
    assert failure.value.has_changed_state == (name == "caught")
    assert sys.getprofile() is None


@machines
@pytest.mark.parametrize("name", ALLOWED)
async def test_harmless_code_passes(kind, name):
    assert await run(CallChecks(kind()), lambda machine: (ALLOWED[name](machine), 7)[1]) == 7


async def test_another_task_is_not_watched_while_apply_waits():
    seen = []
    asyncio.get_running_loop().call_soon(lambda: seen.append(sys.getprofile()))
    assert await run(CallChecks(Waiting()), lambda _: sys.getprofile()) is not None
    assert seen == [None]


async def test_a_cancellation_reaches_a_watched_coroutine():
    class Endless(Plain):
        async def apply(self, seen):
            try:
                await asyncio.Event().wait()
            finally:
                seen.append("ended")

    seen = []
    task = asyncio.create_task(CallChecks(Endless()).apply(seen))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert seen == ["ended"]


@pytest.mark.parametrize("read", [lambda _: time.time(), lambda _: datetime.now(UTC)])
def test_a_clock_that_a_test_has_set_is_refused_too(read):
    with time_machine.travel(0), pytest.raises(CheckFailed, match="reads the clock"):
        CallChecks(Plain()).apply(read)


def test_cprofile_hides_no_mistake_and_continues_after_the_check():
    def later(): ...

    def caller():
        CallChecks(Plain()).apply(local)
        later()
        with pytest.raises(CheckFailed, match="reads the clock"):
            CallChecks(Plain()).apply(lambda _: time.time())
        later()

    with cProfile.Profile() as profile:
        caller()
    [calls] = [each.calls for each in profile.getstats() if each.code is caller.__code__]
    assert [each.callcount for each in calls if each.code is later.__code__] == [2]


def test_a_profile_function_of_the_program_keeps_its_events():
    seen = []
    sys.setprofile(lambda frame, event, _: seen.append((frame.f_code, event)))
    try:
        CallChecks(Plain()).apply(local)
    finally:
        sys.setprofile(None)
    assert seen.count((local.__code__, "call")) == 1


@pytest.mark.slow
def test_a_long_call_is_watched_only_at_its_beginning():
    def long(_):
        first = sys.getprofile()
        for number in range(150_000):
            abs(number)
        return first is None, sys.getprofile() is None

    assert CallChecks(Plain()).apply(long) == (False, True)


@pytest.mark.slow
def test_a_migration_is_watched_for_longer():
    class Long(Plain):
        def migrate(self):
            for number in range(150_000):
                abs(number)
            time.time()

    with pytest.raises(CheckFailed):
        CallChecks(Long()).migrate()


@dataclass
class Probe(DataclassStateMachine):
    def apply(self, entry):
        if entry == "bad":
            time.time()
        return sys.getprofile() is not None


class Traffic:
    """Applies entries at a given rate, in virtual time."""

    def __init__(self):
        self.now = 0.0
        self.checks = CallChecks(Probe(), lambda: self.now, checks_all=False)

    def send(self, entry, count, *, per_second):
        """Return for each entry whether it was watched, or "refused"."""
        outcomes = []
        for _ in range(count):
            self.now += 1 / per_second
            try:
                outcomes.append(self.checks.apply(entry))
            except CheckFailed:
                outcomes.append("refused")
        return outcomes


@pytest.mark.slow
def test_a_busy_class_is_watched_in_samples_and_a_quiet_one_always():
    traffic = Traffic()
    watched = traffic.send("good", 41_000, per_second=2000)
    assert all(watched[:1000])
    assert 50 < sum(watched[21_000:]) < 150
    assert traffic.send(b"another class", 1, per_second=2000) == [True]
    assert all(traffic.send("good", 2000, per_second=5))


@pytest.mark.slow
def test_the_entries_after_a_mistake_are_watched():
    traffic = Traffic()
    traffic.send("good", 2000, per_second=2000)
    assert set(traffic.send("bad", 1000, per_second=2000)[300:]) == {"refused"}


@pytest.mark.slow
def test_ten_busy_years_stay_within_the_limit_for_profile_functions(monkeypatch):
    """The limit and the time are ten thousand times smaller than those of Python 3.13."""
    monkeypatch.setattr("raftify.state_machine.checks._DOUBLING_INSTALLS", 40)
    monkeypatch.setattr("raftify.state_machine.checks._SAVED_WATCHES", 1)
    monkeypatch.setattr(VolatileCalls, "installs", 0)
    watched = Traffic().send("good", 31_500, per_second=1)
    assert VolatileCalls.installs < 800
    assert any(watched[-1000:])


def test_a_frozen_rejection_leaves_a_local_block():
    @dataclass(frozen=True)
    class Closed(RejectEntry):
        hour: int

    def reject(_):
        with raftify.not_replicated():
            raise Closed(7)

    with pytest.raises(Closed):
        CallChecks(Plain()).apply(reject)
