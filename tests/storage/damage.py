"""Corrupts the files of a log in many ways, one at a time, and checks that this is detected.

    python -m tests.storage.damage DIRECTORY KIND FIRST_SEED END_SEED

Prints how often an error was raised. Fails at the first corruption that leads to wrong data. This
is a separate program, because corruption that is not detected can crash LMDB.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftify.core.types import HardState
from raftify.errors import StorageError
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from raftify.wire.codec import encode_entry
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot
from tests.storage.raw import records_of

PAGE: Final = 4096
SECTOR: Final = 512
EVERY_PAGE: Final = "every page"
KINDS: Final = ("flip", "zero", "cut", "swap", "record", "snapshot", "lock files")
#: Error messages must name the corrupted page, entry or record, or the values that do not match.
PLACE: Final = re.compile(
    r"page \d+|index \d+|record '|DB: walked \d+|blocks of entries"
    r"|the entries from \d+|a key of|committed up to \d+|not written by raftify|freeDB: record"
)


def make_log(directory: Path) -> list[bytes]:
    """Create a log with blocks of many sizes, free pages and a snapshot. Return its contents.

    The entries before index 100 are compacted.
    """
    storage = LmdbStorage.create(directory)
    storage.initialize(IDENTITY, MEMBERS)
    index = 2
    for count in [1] * 60 + [50, 200, 1, 700, 3] + [1] * 40 + [2, 2, 900]:
        entries = make_entries(index, index + count, size=random.Random(index).randrange(10, 300))
        index += count
        state = HardState(1, 1, index - 1)
        storage.write(WriteBatch(entries=entries, hard_state=state))
    storage.write(WriteBatch(entries=make_entries(index, index + 1, size=300_000)))
    storage.save_snapshot(make_snapshot(storage, 150, data=os.urandom(50_000)))
    storage.compact(100)
    storage.save_peer_store_id(2, "two")
    storage.close()
    return read_log(directory)


def read_log(directory: Path) -> list[bytes]:
    """Read the whole log with LogReader and with LmdbStorage. Return its contents."""
    with LogReader.open(directory) as reader:
        damage = next(reader.verify(), None)
        if damage is not None:
            raise damage
        read_by_reader = [encode_entry(entry) for entry in reader.entries()]
    storage = LmdbStorage.create(directory)
    try:
        entries = storage.entries(storage.first_index(), storage.last_index() + 1)
        with storage.open_snapshot(storage.latest_snapshot()) as file:
            snapshot = file.read()
        contents = [encode_entry(entry) for entry in entries]
        assert contents == read_by_reader
        rest = (storage.initial_state(), storage.membership(), storage.known_store_ids())
        return [*contents, snapshot, repr(rest).encode()]
    finally:
        storage.close()


@dataclass(frozen=True)
class Corruption:
    """Describes a corruption. `indices` are those of the changed block, if it is known."""

    what: str
    file: Path
    indices: range = range(0)

    def is_named_by(self, error: StorageError) -> bool:
        """Return True if the error message names the file and the place in it."""
        text = str(error)
        if str(self.file) not in text or (self.file.name == "log.mdb" and not PLACE.search(text)):
            return False
        return not self.indices or any(
            int(number) in self.indices for number in re.findall(r"index (\d+)", text)
        )


def corrupt_block(directory: Path, rng: random.Random) -> Corruption:
    """Flip a bit in one block of entries, in all copies that the file contains."""
    file = directory / "log.mdb"
    blocks = records_of(directory)
    first = rng.choice(sorted(blocks))
    record = bytes(blocks[first])
    changed = bytearray(record)
    changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    data = file.read_bytes()
    if record not in data:
        raise AssertionError(f"the record at index {first} is not in one piece")
    file.write_bytes(data.replace(record, changed))
    end = min((index for index in blocks if index > first), default=1 << 63)
    return Corruption(f"record at index {first}", file, range(first, end))


def corrupt(kind: str, directory: Path, rng: random.Random) -> Corruption:
    """Corrupt a file of the log in the way `kind`, and describe the corruption."""
    if kind == "record":
        return corrupt_block(directory, rng)
    if kind == "lock files":
        file = directory / rng.choice(["LOCK", "log.mdb-lock"])
        file.write_bytes(rng.choice([b"", bytes(8192), rng.randbytes(100), rng.randbytes(9000)]))
        return Corruption(kind, file)
    if kind == "snapshot":
        [file] = (directory / "snapshots").iterdir()
        kind = rng.choice(["flip", "zero", "cut"])
    else:
        file = directory / "log.mdb"
    data = bytearray(file.read_bytes())
    at = rng.randrange(max(len(data) // PAGE, 1)) * PAGE
    if kind == "flip":
        # Half of the flips are in page headers, which LMDB itself uses.
        at += rng.choice([rng.randrange(64), rng.randrange(PAGE)])
        at = min(at, len(data) - 1)
        data[at] ^= 1 << rng.randrange(8)
    elif kind == "zero":
        at += rng.randrange(PAGE // SECTOR) * SECTOR
        end = at + SECTOR * rng.choice([1, 1, 8, 16])
        data[at:end] = bytes(len(data[at:end]))
    elif kind == "cut":
        at = max(at + rng.choice([-1, 0, 1, 16, SECTOR, rng.randrange(PAGE)]), 0)
        del data[at:]
    else:
        # One page was written to the place of another.
        other = rng.randrange(len(data) // PAGE) * PAGE
        data[at : at + PAGE] = data[other : other + PAGE]
    file.write_bytes(data)
    return Corruption(f"{kind} at {at}", file)


def _is_detected(directory: Path, contents: list[bytes], done: Corruption) -> bool:
    """Return True if the corruption is detected, and False if it has no effect.

    Raises AssertionError if the log returns wrong data.
    """
    try:
        found = read_log(directory)
    except StorageError as error:
        if not done.is_named_by(error):
            raise AssertionError(f"{done}: not named in: {error}") from error
        return True
    if found != contents or done.indices:
        raise AssertionError(f"{done} was not detected")
    return False


def main() -> None:
    """Run several seeds of one kind, or zero every page once."""
    parser = argparse.ArgumentParser(prog="python -m tests.storage.damage", description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("kind", choices=[*KINDS, EVERY_PAGE])
    parser.add_argument("first", type=int, nargs="?", default=0)
    parser.add_argument("end", type=int, nargs="?", default=0)
    arguments = parser.parse_args()
    directory, kind, first, end = vars(arguments).values()
    if kind != EVERY_PAGE and end <= first:
        parser.error(f"the range of seeds from {first} to {end} is empty")
    valid, corrupted = directory / "valid", directory / "corrupted"
    contents = make_log(valid)
    data = (valid / "log.mdb").read_bytes()
    tries = range(len(data) // PAGE) if kind == EVERY_PAGE else range(first, end)
    detected = 0
    for number in tries:
        shutil.rmtree(corrupted, ignore_errors=True)
        shutil.copytree(valid, corrupted)
        if kind == EVERY_PAGE:
            zeroed = data[: number * PAGE] + bytes(PAGE) + data[(number + 1) * PAGE :]
            (corrupted / "log.mdb").write_bytes(zeroed)
            done = Corruption(f"page {number}", corrupted / "log.mdb")
        else:
            done = corrupt(kind, corrupted, random.Random(number))
        detected += _is_detected(corrupted, contents, done)
    print(detected)  # noqa: T201 - read by the tests


if __name__ == "__main__":
    main()
