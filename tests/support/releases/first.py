"""The entries of the first release."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from raftify import AbstractLogEntry


class Color(Enum):
    RED = "red"


@dataclass
class Point:
    x: int


@dataclass
class Set(AbstractLogEntry[str]):
    key: str
    color: Color = Color.RED
    points: list[Point] = field(default_factory=list)


ENTRY_TYPE = Set
