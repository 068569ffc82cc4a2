"""The entries of the third release. It adds a color, nested fields, and numbers as keys."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from raftify import AbstractLogEntry


class Color(Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Point:
    x: int
    y: int = 0


@dataclass
class Options:
    retries: int = 3


@dataclass
class Set(AbstractLogEntry[str]):
    key: str | int
    color: Color = Color.RED
    points: list[Point] = field(default_factory=list)
    ttl: int = 0
    options: Options = field(default_factory=Options)


@dataclass
class Delete(AbstractLogEntry[str]):
    key: str


ENTRY_TYPE = Set | Delete
