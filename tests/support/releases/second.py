"""The entries of the second release. It adds the class `Delete`, and the field `ttl`."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftify import AbstractLogEntry
from tests.support.releases.first import Color, Point


@dataclass
class Set(AbstractLogEntry[str]):
    key: str
    color: Color = Color.RED
    points: list[Point] = field(default_factory=list)
    ttl: int = 0


@dataclass
class Delete(AbstractLogEntry[str]):
    key: str


ENTRY_TYPE = Set | Delete
