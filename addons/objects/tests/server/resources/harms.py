"""A command, queries and an effect that wait, start programs or take memory on request."""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from addons.objects.tests.server.ledger import Ledger
from raftify_objects import EffectFailure, command, context, effect, query
from raftify_objects.server import children

#: With this variable, a member runs like the first process of a container with `LIMIT` bytes.
IN_CONTAINER = "HARMS_IN_CONTAINER"
LIMIT = 768 << 20

if IN_CONTAINER in os.environ:
    vars(children)["memory_limit"] = lambda: LIMIT
    ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
    socket.setdefaulttimeout(0.001)  # some libraries set a default at their import


@dataclass
class Harm:
    """Takes its memory, creates the file `name`, and waits for the file "end" beside that."""

    name: str
    mebibytes: int = 0
    #: A shell command that runs beside it.
    program: str = ""
    crashes: bool = False

    def run(self) -> int:
        if self.program:
            subprocess.Popen(["sh", "-c", self.program])
        memory = [b"x" * (1 << 20) for _ in range(self.mebibytes)]
        file = Path(self.name)
        file.with_suffix(".new").write_text(str(os.getpid()))
        file.with_suffix(".new").rename(file)
        if self.crashes:
            os._exit(3)
        while not file.with_name("end").exists():
            time.sleep(0.01)
        return len(memory)


@effect(timeout=120)
def harm_outside(harm: Harm) -> int:
    return harm.run()


@effect(timeout=120, attempts=1)
def harm_once(harm: Harm) -> int:
    return harm.run()


class Harms(Ledger):
    commands: int = 0
    effects: int = 0
    outcome: str = ""

    @command(time_limit=120)
    def harm(self, harm: Harm) -> int:
        self.commands += 1
        harm.run()
        return self.commands

    @query(time_limit=120)
    def harm_in_query(self, harm: Harm) -> int:
        harm.run()
        return self.accounts["fixed"]

    @command
    def schedule(self, harm: Harm) -> None:
        context().schedule(None, harm_outside, harm).then(Harms.count_effect)

    @command
    def count_effect(self, _mebibytes: int) -> None:
        self.effects += 1

    @command
    def schedule_once(self, harm: Harm) -> None:
        self.outcome = ""
        context().schedule(None, harm_once, harm).then(Harms.store_outcome)

    @command
    def store_outcome(self, outcome: int | EffectFailure) -> None:
        self.outcome = outcome.error if isinstance(outcome, EffectFailure) else "done"

    @query
    def last_outcome(self) -> str:
        return self.outcome

    @query
    def counts(self) -> tuple[int, int]:
        return self.commands, self.effects

    @command
    def allocate(self, size: int) -> None:
        bytes(size)  # the pages are not touched

    @query
    def allocate_in_query(self, size: int) -> None:
        bytes(size)
