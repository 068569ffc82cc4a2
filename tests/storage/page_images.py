"""Simulates power failures: creates the LMDB files that they can leave, and opens each of them.

LMDB writes the pages of a transaction, syncs them, and then writes and syncs one meta page
(`test_lmdb_crash.py::test_pages_are_synced_before_the_meta_page`). This module saves the file
before and after each transaction. From these it creates files in which only some of the changed
pages, or parts of them, are written.

    python -m tests.storage.page_images DIRECTORY FIRST_SEED END_SEED

This is a separate program, because corruption that is not detected can crash LMDB.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from raftify.errors import NotALogDirectory, StorageCorrupted
from raftify.settings.config import Config
from raftify.storage import LmdbStorage
from raftify.testing.suites.log_cases import describe, take_step
from tests.storage.damage import PLACE
from tests.storage.making import IDENTITY, MEMBERS
from tests.support.arguments import directory_and_seeds

PAGE = 4096
SECTOR = 512
STEPS = 40
#: Number of files of each kind that are created for each transaction.
EACH = 2


@dataclass(frozen=True)
class Image:
    """The contents of a log directory between two transactions."""

    log: bytes
    files: dict[str, bytes]
    held: object

    def page(self, number: int) -> bytes:
        """Return a page, or zeros if it is after the end of the file."""
        return self.log[number * PAGE : (number + 1) * PAGE].ljust(PAGE, b"\0")


def record_images(directory: Path, seed: int) -> list[Image]:
    """Write to a store, and return an image after each transaction."""
    storage = LmdbStorage.create(directory)
    storage.initialize(IDENTITY, MEMBERS)
    images = [_image(directory, storage)]
    for step in range(seed * 1000, seed * 1000 + STEPS):
        txn_id = storage._env.last_txn_id()
        storage._tail.may_start = False  # test_tail.py covers the tail file
        take_step(storage, step)
        if storage._env.last_txn_id() == txn_id + 1:
            images.append(_image(directory, storage))
        elif storage._env.last_txn_id() > txn_id + 1:
            raise AssertionError(f"step {step} needed several transactions")
    storage.close()
    return images


def _image(directory: Path, storage: LmdbStorage) -> Image:
    files = {path.name: path.read_bytes() for path in (directory / "snapshots").iterdir()}
    return Image((directory / "log.mdb").read_bytes(), files, describe(storage))


class PowerFailures:
    """Creates the files that a power failure or a faulty disk can leave in one transaction."""

    def __init__(self, images: Sequence[Image], at: int, rng: Random) -> None:
        self._earlier = images[:at]
        self._before, self._after = images[at - 1], images[at]
        self._rng = rng
        count = max(len(self._before.log), len(self._after.log)) // PAGE
        self._changed = [n for n in range(count) if self._before.page(n) != self._after.page(n)]
        self._data = [n for n in self._changed if n > 1]

    def unsynced(self) -> bytes:
        """Power failure before the sync: some pages are written, but not the meta page."""
        return self._with_pages(self._before.log, self._some_data())

    def torn(self) -> bytes:
        """Like `unsynced`, and one page is partly written."""
        chosen = self._some_data()
        log = bytearray(self._with_pages(self._before.log, chosen))
        number = self._rng.choice(self._data)
        for start in range(number * PAGE, (number + 1) * PAGE, SECTOR):
            if self._rng.random() < 0.5 and len(log) >= start + SECTOR:
                log[start : start + SECTOR] = self._after.log[start : start + SECTOR]
        return bytes(log)

    def synced(self) -> bytes:
        """Power failure after the meta page was synced: all pages are written."""
        return self._with_pages(self._before.log, self._changed)

    def incomplete_sync(self) -> bytes:
        """The disk reported a sync too early: the meta page is written, but not all others."""
        lost = self._rng.choice(self._data)
        there = [n for n in self._changed if n != lost and (n < 2 or self._rng.random() < 0.6)]
        return self._with_pages(self._before.log, there)

    def stale(self) -> bytes:
        """The disk returns stale data for one page, from some transactions ago."""
        log = bytearray(self._after.log)
        number = self._rng.randrange(2, len(log) // PAGE)
        log[number * PAGE : (number + 1) * PAGE] = self._rng.choice(self._earlier).page(number)
        return bytes(log)

    def _some_data(self) -> list[int]:
        return [number for number in self._data if self._rng.random() < 0.5]

    def _with_pages(self, log: bytes, numbers: Sequence[int]) -> bytes:
        """Return `log` with these pages replaced by those after the transaction."""
        if not numbers:
            return log
        changed = bytearray(log.ljust((max(numbers) + 1) * PAGE, b"\0"))
        for number in numbers:
            changed[number * PAGE : (number + 1) * PAGE] = self._after.page(number)
        return bytes(changed)


def look(directory: Path, log: bytes, files: dict[str, bytes]) -> object:
    """Open a log directory with these files. Return its contents, or None if it is corrupted."""
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "snapshots").mkdir(parents=True)
    (directory / "log.mdb").write_bytes(log)
    for name, data in files.items():
        (directory / "snapshots" / name).write_bytes(data)
    try:
        storage = LmdbStorage.create(directory, Config(entry_cache_bytes=0))
        try:
            return describe(storage)
        finally:
            storage.close()
    except (StorageCorrupted, NotALogDirectory) as error:
        if str(directory / "log.mdb") not in str(error) or not PLACE.search(str(error)):
            raise AssertionError(
                f"the error does not name the file and the place in it: {error}"
            ) from error
        return None


def try_seed(directory: Path, seed: int) -> Counter[str]:
    """Create and open many files for one store. Return how often each result occurred.

    Raises:
        AssertionError: a store returned wrong data, or was reported as corrupted without a reason.
    """
    shutil.rmtree(directory, ignore_errors=True)
    images = record_images(directory / "recorded", seed)
    rng = Random(seed)
    found: Counter[str] = Counter()
    for at in range(1, len(images)):
        before, after = images[at - 1], images[at]
        # Files of old snapshots are deleted after the commit, and new ones are written before it.
        files = {**before.files, **after.files}
        cuts = PowerFailures(images, at, rng)
        for cut, right in (
            (cuts.unsynced, before),
            (cuts.torn, before),
            (cuts.synced, after),
            (cuts.incomplete_sync, after),
            (cuts.stale, after),
        ):
            may_be_corrupted = cut in (cuts.incomplete_sync, cuts.stale)
            for _ in range(EACH):
                held = look(directory / "cut", cut(), files)
                if held is None and may_be_corrupted:
                    found[f"{cut.__name__}: corrupted"] += 1
                    continue
                if held != right.held:
                    raise AssertionError(
                        f"seed {seed}, transaction {at}, {cut.__name__}: "
                        + ("a valid log was rejected" if held is None else "wrong data")
                    )
                found[f"{cut.__name__}: correct"] += 1
    return found


def main() -> None:
    """Run several seeds, and print how often each result occurred."""
    directory, first, end = directory_and_seeds("tests.storage.page_images", __doc__)
    found: Counter[str] = Counter()
    for seed in range(first, end):
        found += try_seed(directory, seed)
    for what, count in sorted(found.items()):
        print(f"{what}: {count}")  # noqa: T201 - read by the tests


if __name__ == "__main__":
    main()
