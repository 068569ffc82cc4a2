"""The model of a disk keeps all synced data, and can lose all other data. No test mounts it."""

from __future__ import annotations

import errno
from collections.abc import Callable
from random import Random

import pytest

from tests.robustness.chaos.power.model import LOSSES, PAGE_BYTES, SECTOR_BYTES, Disk, File, Folder

pytestmark = pytest.mark.slow


def contents(folder: File | Folder, path: str = "") -> dict[str, bytes]:
    """Return the content of each file by its path."""
    if isinstance(folder, File):
        return {path: folder.read(0, folder.size)}
    found: dict[str, bytes] = {}
    for name, node in folder.entries.items():
        found |= contents(node, f"{path}/{name}")
    return found


def after_cuts(program: Callable[[Disk], None], *losses: str) -> list[dict[str, bytes]]:
    """Return the different states that power failures after `program` leave."""
    states = []
    for loss in losses or LOSSES:
        for seed in range(20):
            disk = Disk()
            program(disk)
            disk.lose_unsynced(LOSSES[loss], Random(seed))
            if (state := contents(disk.find("/"))) not in states:
                states.append(state)
    return states


def durable_file(disk: Disk, path: str, data: bytes) -> File:
    file = disk.create_file(path)
    file.write(0, data)
    file.sync()
    disk.sync_names(disk.find(path.rpartition("/")[0]))
    return file


def test_a_file_behaves_like_a_bytearray() -> None:
    random = Random(1)
    file = File(1, 0o600)
    expected = bytearray()
    for _ in range(300):
        offset = random.randrange(3 * PAGE_BYTES)
        if random.random() < 0.3:
            file.truncate(offset)
            expected = expected[:offset].ljust(offset, b"\0")
        else:
            data = random.randbytes(random.randint(1, 2 * PAGE_BYTES))
            file.write(offset, data)
            expected = expected.ljust(offset, b"\0")
            expected[offset : offset + len(data)] = data
        if random.random() < 0.2:
            file.sync()
            file.lose_unsynced(random.choice(list(LOSSES.values())), random)
        assert file.read(0, 9 * PAGE_BYTES) == expected
        assert file.read(offset, 5000) == expected[offset : offset + 5000]


@pytest.mark.parametrize(
    ("syncs_file", "syncs_names", "possible"),
    [
        (True, True, {b"new"}),
        (True, False, {b"old", b"new"}),
        (False, True, {b"", b"\0\0\0", b"new"}),
    ],
)
def test_a_replaced_file_needs_both_syncs(
    *, syncs_file: bool, syncs_names: bool, possible: set[bytes]
) -> None:
    def replace(disk: Disk) -> None:
        durable_file(disk, "/a", b"old")
        file = disk.create_file("/a.new")
        file.write(0, b"new")
        if syncs_file:
            file.sync()
        disk.rename("/a.new", "/a")
        if syncs_names:
            disk.sync_names(disk.find("/"))

    assert {state["/a"] for state in after_cuts(replace)} == possible


def test_a_directory_whose_name_is_not_synced_is_lost_with_its_files() -> None:
    def create(disk: Disk) -> None:
        disk.create_folder("/data")
        durable_file(disk, "/data/a", b"x")

    assert after_cuts(create) == [{}, {"/data/a": b"x"}]


def test_a_rename_between_directories_is_atomic() -> None:
    def move(disk: Disk) -> None:
        disk.create_folder("/old")
        durable_file(disk, "/a", b"x")
        disk.rename("/a", "/old/a")

    assert after_cuts(move) == [{"/a": b"x"}, {"/old/a": b"x"}]


def test_a_torn_page_has_old_and_new_sectors() -> None:
    def overwrite(disk: Disk) -> None:
        durable_file(disk, "/a", b"o" * PAGE_BYTES).write(0, b"n" * PAGE_BYTES)

    assert all(len(set(s["/a"])) == 1 for s in after_cuts(overwrite, "half of the pages"))
    torn = [state["/a"] for state in after_cuts(overwrite, "half of the sectors")]
    assert any(set(page) == set(b"on") for page in torn)
    starts = range(0, PAGE_BYTES, SECTOR_BYTES)
    assert all(len(set(page[s : s + SECTOR_BYTES])) == 1 for page in torn for s in starts)


def test_a_sync_of_some_pages_leaves_the_others_unsynced() -> None:
    def write(disk: Disk) -> None:
        file = durable_file(disk, "/a", b"o" * 2 * PAGE_BYTES)
        file.write(0, b"n" * 2 * PAGE_BYTES)
        file.sync(pages=[0])

    assert after_cuts(write, "everything") == [{"/a": b"n" * PAGE_BYTES + b"o" * PAGE_BYTES}]


def test_a_directory_with_files_cannot_be_removed() -> None:
    disk = Disk()
    disk.create_folder("/data")
    disk.create_file("/data/a")
    with pytest.raises(OSError, match=f"Errno {errno.ENOTEMPTY}"):
        disk.remove("/data")
