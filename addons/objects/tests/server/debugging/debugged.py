"""A program that stops in a command, a query and two effects, each time beyond all its limits.

Usage: debugged.py node|memory|plain DIRECTORY ADDRESS
"""

# ruff: noqa: T100, T201 - the tests use its breakpoints and its output

from __future__ import annotations

import asyncio
import sys
import time
from typing import Any

from raftify import Config
from raftify_objects import State, blocking, command, context, effect, query
from raftify_objects.testing import MemoryCluster

#: Seconds for each function and each call.
LIMIT = 0.4


@effect(timeout=LIMIT, attempts=1)
def on_thread() -> int:
    breakpoint()
    return 100


@effect(timeout=LIMIT, attempts=1)
async def on_loop() -> int:
    breakpoint()
    await asyncio.sleep(0.01)
    return 1000


class Counter(State):
    value: int = 0

    @command(time_limit=LIMIT)
    def add(self) -> int:
        self.value += 1
        breakpoint()
        return self.value

    @query(time_limit=LIMIT)
    def get(self) -> int:
        breakpoint()
        return self.value

    @command
    def plan(self, is_async: bool) -> None:
        context().schedule(None, on_loop if is_async else on_thread).then(Counter.note)

    @command
    def note(self, amount: int) -> None:
        self.value += amount


def peek(counter: Counter) -> int:
    breakpoint()
    return counter.value


def use(node: Any) -> None:
    node.call(Counter.note, 0)
    hurried = node.with_options(timeout=LIMIT)
    print("RESULT", hurried.call(Counter.add), hurried.read(Counter.get), hurried.read(peek))


def run_effects(node: Any) -> None:
    for is_async, total in (False, 101), (True, 1101):
        node.call(Counter.plan, is_async)
        deadline = time.monotonic() + 20
        while node.read(lambda counter: counter.value) != total and time.monotonic() < deadline:
            time.sleep(0.05)
    print("TOTAL", node.read(lambda counter: counter.value))


def main(mode: str, directory: str, address: str) -> None:
    if mode == "plain":
        counter = Counter()
        print("RESULT", counter.add(), counter.get(), peek(counter))
        return
    config = Config(proposal_timeout=30)
    node = blocking.Node(
        Counter, address=address, cluster=address, data_dir=directory, config=config
    )
    if mode == "memory":
        with MemoryCluster():
            use(node)
    else:
        with node:
            use(node)
            run_effects(node)


if __name__ == "__main__":
    main(*sys.argv[1:])
