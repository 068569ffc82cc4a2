"""The waits in which a busy event loop waits for a worker thread. The clocks are simulated."""

from __future__ import annotations

import asyncio
import itertools
import time
from dataclasses import dataclass, field
from threading import Event
from types import SimpleNamespace

import pytest

from raftify.concurrency import threads
from raftify.concurrency.threads import ThreadWorker

pytestmark = pytest.mark.skipif(
    not hasattr(time, "pthread_getcpuclockid"), reason="needs the CPU clocks of threads"
)


@dataclass
class Machine:
    """Replaces the clocks, and the lock on which the event loop waits for the thread.

    Attributes:
        computed: the CPU seconds of the event loop before each check.
        share: the part of a wait for which the thread computes.
        waits: the milliseconds that the event loop has waited in each check.
    """

    computed: float
    share: float
    waits: list[int] = field(default_factory=list)
    has_checked: asyncio.Event = field(default_factory=asyncio.Event)
    _readings: int = 0

    def thread_time(self) -> float:
        self._readings += 1
        return self._readings * self.computed

    def monotonic(self) -> float:
        return sum(self.waits) / 1000

    def clock_gettime(self, _clock: int) -> float:
        return self.monotonic() * self.share

    def pthread_getcpuclockid(self, _thread: int) -> int:
        return 0

    def locked(self) -> bool:
        if len(self.waits) == 5:
            self.has_checked.set()
        self.waits.append(0)
        return True

    def acquire(self, timeout: float = 0.0) -> bool:
        if timeout:
            self.waits[-1] += round(timeout * 1000)
        return False


@pytest.mark.parametrize(
    ("computed", "share", "waits"),
    [
        pytest.param(0.0, 1, [0, 0, 0, 0, 0], id="an idle loop does not wait"),
        pytest.param(0.0025, 1, [3, 3, 3, 3, 3], id="a busy loop waits as long as it has computed"),
        pytest.param(9.0, 1, [5, 5, 5, 5, 5], id="but not much longer than the switch interval"),
        pytest.param(9.0, 0, [1, 1, 1, 0, 0], id="and soon not at all for a blocked thread"),
    ],
)
async def test_the_waits_for_a_thread(
    monkeypatch: pytest.MonkeyPatch, computed: float, share: float, waits: list[int]
) -> None:
    machine = Machine(computed, share)
    lock = SimpleNamespace(locked=machine.locked, acquire=machine.acquire, release=lambda: None)
    monkeypatch.setattr(threads, "time", machine)
    monkeypatch.setattr(threads, "monotonic", machine.monotonic)
    monkeypatch.setattr(threads, "Lock", lambda: lock)
    monkeypatch.setattr("sys.getswitchinterval", lambda: 0.0045)
    worker, has_started, end = ThreadWorker("test"), Event(), Event()

    def work() -> None:
        has_started.set()
        end.wait()

    call = worker.run(work)
    has_started.wait()
    await machine.has_checked.wait()
    call.cancel()
    monkeypatch.undo()
    end.set()
    await worker.close()
    assert machine.waits[:5] == waits


async def test_a_queued_call_causes_no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[threads._GilShare] = []
    monkeypatch.setattr(threads._GilShare, "_block_loop", lambda self, _seconds: waits.append(self))
    monkeypatch.setattr(time, "thread_time", itertools.count().__next__)  # the event loop is busy
    worker, end = ThreadWorker("test"), Event()
    first, *others = [worker.run(end.wait) for _ in range(3)]
    await asyncio.sleep(threads._MIN_INTERVAL)  # this timer follows the first check of each call
    end.set()
    await asyncio.gather(first, *others)
    assert {share._future for share in waits} == {first}
    await worker.close()
