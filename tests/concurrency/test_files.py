"""A large file is written in steps, and freed in steps unless it has another user."""

from __future__ import annotations

import mmap
import os
import sys
import threading
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftify.concurrency import files
from raftify.storage.backend import DiskFile

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs leases")


@pytest.mark.parametrize("user", ["", "reader", "map", "link"])
def test_only_a_file_without_another_user_is_truncated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: str
) -> None:
    path, sizes = tmp_path / "file", list[int]()
    path.write_bytes(bytes(3500))
    monkeypatch.setattr(files, "_STEP_BYTES", 1000)
    monkeypatch.setattr(os, "ftruncate", lambda _descriptor, size: sizes.append(size))
    with ExitStack() as stack:
        if user == "reader":
            stack.enter_context(path.open("rb"))
        elif user == "map":
            with path.open("rb") as file:
                stack.enter_context(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        elif user == "link":
            (tmp_path / "copy").hardlink_to(path)
        files.remove_file(path)
        assert not path.exists()
        for thread in threading.enumerate():
            if thread.name == "raftify-free":
                thread.join()
    assert sizes == ([] if user else [2500, 1500, 500])


def test_a_file_is_freed_at_once_if_no_thread_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path := tmp_path / "file").write_bytes(bytes(3500))
    monkeypatch.setattr(files, "_STEP_BYTES", 1000)
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    files.remove_file(path)
    assert f"{path} (deleted)" not in map(os.path.realpath, Path("/proc/self/fd").iterdir())


def test_the_disk_gets_each_new_part_of_a_file_before_the_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Advice for a synced part would remove it from the cache. Failed advice is no error."""
    advised: list[tuple[int, int, int]] = []

    def advise(descriptor: int, start: int, length: int, _advice: int) -> None:
        advised.append((start, start + length, os.fstat(descriptor).st_size))
        raise OSError

    monkeypatch.setattr(os, "posix_fadvise", advise)
    size = 3 << 19
    file = DiskFile(tmp_path / "file")
    file.write(bytes(size))
    file.write(bytes(size))
    file.write(b"small")
    file.sync()
    file.write(bytes(size // 2))
    file.write(bytes(size // 2))  # this one fits into the buffer
    file.close()
    starts = (0, size, 2 * size + 5)
    assert advised == [(start, start + size, start + size) for start in starts]


def test_a_small_write_only_fills_the_buffer(tmp_path: Path) -> None:
    """`tell` is a system call. After each one, the thread can wait 5 ms for the GIL."""
    file = DiskFile(tmp_path / "file")
    buffered = Mock(wraps=file._file)
    file._file = buffered
    file.write(b"small")
    file.close()
    assert [name for name, *_ in buffered.method_calls] == ["write", "close"]
