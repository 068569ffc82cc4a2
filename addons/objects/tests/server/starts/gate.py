"""A module whose import follows the files in its directory. The tests serve a copy of it."""

from __future__ import annotations

import ctypes
import os
import time
from datetime import timedelta
from pathlib import Path

from raftify_objects import State, command, context, query

HERE = Path(__file__).parent
STARTED = time.time()
RELEASE = 1
SETTINGS = {"price": 100}

if (HERE / "fail").exists():
    raise OSError("the licence server does not answer")
if (HERE / "grow").exists():
    DATA = [b"x" * (1 << 20) for _ in range(300)]
while (HERE / "hang").exists():
    (HERE / f"hanging-{os.getpid()}").touch()
    time.sleep(0.02)


def set_up() -> None:
    SETTINGS["price"] = int((HERE / "price").read_text())
    (HERE / f"ready-{os.getpid()}").touch()


class Gate(State):
    price: int = 0

    @command
    def store_price(self) -> None:
        self.price = SETTINGS["price"]

    @query
    def prices(self) -> tuple[int, int]:
        return self.price, SETTINGS["price"]

    @query
    def started(self) -> float:
        return STARTED

    @command
    def pid(self) -> int:
        return os.getpid()

    @command
    def release(self) -> int:
        return RELEASE

    @command
    def crash(self) -> None:
        (HERE / f"crashed-{os.getpid()}").touch()
        ctypes.string_at(0)

    @command
    def crash_later(self) -> None:
        context().schedule(timedelta(0), Gate.crash).named("crash")

    @command
    def cancel_crash(self) -> None:
        context().cancel("crash")
