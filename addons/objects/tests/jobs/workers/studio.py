"""A class with effects for workers. A worker process imports this module."""

from __future__ import annotations

import os
import time

from raftify_objects import State, Table, command, context, effect, query


@effect(workers=True, concurrency=2)
def develop_photo(seconds: float) -> int:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(0.01)
    return os.getpid()


@effect(workers=True)
async def frame_photo() -> int:
    return -1


@effect
def mail_photo() -> None: ...


class Darkroom(State):
    photos: Table[str, int]

    @command
    def develop(self, name: str, seconds: float = 0) -> None:
        context().schedule(None, develop_photo, seconds).named(name).then(Darkroom.done, name)

    @command
    def frame(self, name: str) -> None:
        context().schedule(None, frame_photo).named(name).then(Darkroom.done, name)

    @command
    def done(self, process: int, name: str) -> None:
        self.photos[name] = process

    @query
    def developed(self) -> dict[str, int]:
        return dict(self.photos)
