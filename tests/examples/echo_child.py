"""The child process of test_children."""

from __future__ import annotations

import asyncio

from examples.support.children import serve_commands
from raftify.errors import DeadlineExceeded, NoLeader


async def echo(text: str) -> str:
    return text


async def reject() -> None:
    raise NoLeader("no leader")


async def time_out() -> None:
    raise DeadlineExceeded("too late")


async def wait() -> None:
    await asyncio.Event().wait()


async def fail() -> None:
    raise ZeroDivisionError("a bug")


if __name__ == "__main__":
    asyncio.run(
        serve_commands(
            {"echo": echo, "reject": reject, "time_out": time_out, "wait": wait, "fail": fail}
        )
    )
