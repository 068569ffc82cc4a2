"""A `State` class with a command that fails only on some nodes."""

from __future__ import annotations

from dataclasses import field
from typing import Any

from raftify import State, command
from raftify.testing.simulation import SimulatedNode

#: The machines on which `risky` fails.
WEAK: list[SimulatedNode[Any]] = []


class Journal(State):
    lines: list[str] = field(default_factory=list)

    @command
    def add(self, line: str) -> int:
        self.lines.append(line)
        return len(self.lines)

    @command
    def risky(self, error: str = "OSError") -> int:
        self.add("begin")
        if any(node.machine.state is self for node in WEAK):
            raise {e.__name__: e for e in (MemoryError, RecursionError, OSError)}[error]
        return self.add("end")
