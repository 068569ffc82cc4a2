"""A `State` class for the tests of backups."""

from __future__ import annotations

from dataclasses import field

from raftify import State, command


class Journal(State):
    lines: list[str] = field(default_factory=list)

    @command
    def add(self, line: str) -> int:
        self.lines.append(line)
        return len(self.lines)
