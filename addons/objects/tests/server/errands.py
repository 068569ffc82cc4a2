"""Effects with bugs, for `effects/`. A child imports this module, so it has no tests."""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing
import os
import queue
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

from raftify_objects import Client, EffectFailure, State, Table, command, context, effect, query

#: Seconds for the effects that must exceed their timeout.
SHORT = 0.3
LOCK = threading.Lock()


class Producer:
    """Like a producer of Kafka, it sends its messages on a thread that it starts at once."""

    def __init__(self) -> None:
        self.messages: queue.SimpleQueue[Path] = queue.SimpleQueue()
        threading.Thread(target=self._send, daemon=True).start()

    def _send(self) -> None:
        while True:
            self.messages.get().touch()


# The process of pytest must not keep a thread.
if "pytest" not in sys.modules:
    PRODUCER = Producer()


def note_run(log: str) -> int:
    """Append this process to the file `log`. Return the number of the runs."""
    with Path(log).open("a") as file:
        file.write(f"{os.getpid()}\n")
    return len(runs_in(Path(log)))


def runs_in(log: Path) -> list[int]:
    return [*map(int, log.read_text().split())] if log.exists() else []


def pass_gate() -> None:
    """A setup that notes its process in the file $GATE. Only the first two processes continue."""
    if (gate := os.environ["GATE"]) and note_run(gate) > 2:
        time.sleep(600)


def act(action: str, log: str) -> str:
    is_first = note_run(log) == 1
    if action == "hang" or (action == "hang once" and is_first):
        time.sleep(600)
    elif action == "hold the GIL":
        ctypes.PyDLL(None).sleep(600)
    elif action == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "publish":
        PRODUCER.messages.put(Path(f"{log}.sent"))
    elif action == "use a pool":
        with multiprocessing.Pool(2) as pool:
            return str(pool.map(abs, [-1, -2]))
    elif action == "wait":
        while not Path(f"{log}.go").exists():
            time.sleep(0.01)
        Path(f"{log}.done").touch()
    return "done"


async def act_in_a_task(action: str, log: str) -> str:
    if action != "await once":
        return act(action, log)
    if note_run(log) == 1:
        try:
            await asyncio.sleep(600)
        finally:
            Path(f"{log}.cancelled").touch()  # noqa: ASYNC240 - a small file
    return "done"


@effect(attempts=1, timeout=SHORT, concurrency=1)
def brief_errand(action: str, log: str) -> str:
    return act(action, log)


@effect(attempts=1, timeout=SHORT)
async def brief_async_errand(action: str, log: str) -> str:
    return await act_in_a_task(action, log)


@effect(attempts=2, timeout=SHORT)
async def repeated_async_errand(action: str, log: str) -> str:
    return await act_in_a_task(action, log)


@effect(timeout=60)
def errand(action: str, log: str) -> str:
    return act(action, log)


@effect(timeout=60)
def crowded_errand(action: str, log: str) -> str:
    return act(action, log)


@effect(timeout=60)
async def async_errand(action: str, log: str) -> str:
    return await act_in_a_task(action, log)


@effect(attempts=1, timeout=60)
def single_errand(action: str, log: str) -> str:
    return act(action, log)


@effect(workers=True, timeout=60)
def chore(action: str, log: str) -> str:
    return act(action, log)


@effect(workers=True, attempts=1, timeout=60)
def single_chore(action: str, log: str) -> str:
    return act(action, log)


@effect(workers=True, attempts=1, timeout=SHORT, concurrency=1)
def brief_chore(action: str, log: str) -> str:
    return act(action, log)


@effect(workers=True, timeout=60)
def morning_chore(action: str, log: str) -> str:
    return act(action, log)


@effect(workers=True, timeout=60)
def evening_chore(action: str, log: str) -> str:
    return act(action, log)


@effect(workers=True, attempts=1, timeout=SHORT, concurrency=1)
def locked_chore(_action: str, _log: str) -> str:
    with LOCK:
        return "done"


@effect(attempts=1, timeout=60)
def end_a_fork(_action: str, _log: str) -> str:
    """The end of `with multiprocessing.Pool()` does the same."""
    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=[20])
    process.start()
    process.terminate()
    process.join()
    return f"exit code {process.exitcode}"


@effect(attempts=1)
async def call_the_cluster(address: str, _log: str) -> str:
    async with Client(Errands, cluster=address) as client:
        return f"secret in a command: {await client.call(Errands.has_secret)}"


class Errands(State):
    outcomes: Table[str, str]

    @command
    def start(self, jobs: list[tuple[str, str, str]]) -> None:
        """Schedule jobs, each with its effect, its action, and its log, which is also its name."""
        for name, action, log in jobs:
            function: Any = globals()[name]
            context().schedule(None, function, action, log).named(log).then(Errands.done, log)

    @command
    def done(self, outcome: str | EffectFailure, log: str) -> None:
        self.outcomes[log] = outcome if isinstance(outcome, str) else outcome.error

    @command
    def cancel(self, log: str) -> None:
        context().cancel(log, force=True)

    @command
    def has_secret(self) -> bool:
        return "RAFTIFY_SECRET" in os.environ

    @query
    def outcome(self, log: str) -> str:
        return self.outcomes.get(log, "")
