"""Chooses the bits that the survey flips, and names the results."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from itertools import count
from pathlib import Path
from random import Random

from tests.support.storage.lmdb_layout import Layout, flip_at


class Result(Enum):
    HARMLESS = "no effect"
    REBUILT = "the records are built again"
    REFUSED = "the member stops with an error"
    REJOINED = "the member joins with a new log"
    CRASHED = "the process ends or hangs"
    WRONG_UNTIL_SCAN = "wrong reads until the next scan finds it"
    WRONG = "WRONG DATA"


@dataclass(frozen=True)
class Flip:
    """One bit of a file. `file` is relative to the data directory."""

    file: Path
    part: str
    offset: int
    bit: int

    @property
    def is_in_records(self) -> bool:
        return self.file.parts[0] == "records"

    @property
    def kind(self) -> str:
        """The row of this flip in the report."""
        if self.file.suffix != ".mdb":
            return "other files"
        return f"{'records' if self.is_in_records else 'log'}: {self.part}"

    def apply(self, directory: Path) -> None:
        path = directory / self.file
        times = path.stat()
        flip_at(path, self.offset, self.bit)
        os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))  # a bad disk keeps the times


def choose_flips(directory: Path, random: Random) -> Iterator[Flip]:
    """Yield flips for the files as they are now. Every second one is in the structure of LMDB.

    The kinds of structure are equally likely, although they have very different sizes. The other
    flips are in any byte of any file.
    """
    files = sorted(path for path in directory.rglob("*") if path.is_file() and path.stat().st_size)
    sizes = {path: path.stat().st_size for path in files}
    structures = {path: Layout(path).structure() for path in files if path.suffix == ".mdb"}
    weights = [5 if path in structures else 1 for path in files]
    for number in count():
        if number % 2:
            [path] = random.choices(files, weights)
            part = "any byte"
            offset = random.randrange(sizes[path])
        else:
            path = random.choice([*structures])
            part = random.choice([*structures[path]])
            offset = random.choice(structures[path][part])
        yield Flip(path.relative_to(directory), part, offset, random.randrange(8))
