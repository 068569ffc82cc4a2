"""`raftify-cli describe` with a log directory that the user can read but not write."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from raftify.storage.records.directory import LOCK_FILE, DirectoryLock
from tests.cli.log_directories import create_sample_log

Capture = pytest.CaptureFixture[str]

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")

_OTHER_USER = 65534


@pytest.fixture
def directory() -> Iterator[Path]:
    """A sample log that all users can read and none can write."""
    with tempfile.TemporaryDirectory(prefix="raftify-read-only-") as made:
        Path(made).chmod(0o755)
        path = Path(made) / "log"
        create_sample_log(path)
        make_unwritable(path)
        yield path
        path.chmod(0o755)


@pytest.fixture(autouse=True)
def _import_modules(tmp_path: Path, capsys: Capture) -> None:
    """Run a command first. It imports modules, and the other user may be unable to read them."""
    create_sample_log(tmp_path / "first")
    assert main(["describe", "logs", str(tmp_path / "first")]) == EXIT_OK
    capsys.readouterr()


def make_unwritable(path: Path) -> None:
    for file in (path, *path.rglob("*")):
        file.chmod(0o555 if file.is_dir() else 0o444)


@contextmanager
def without_privileges() -> Iterator[None]:
    """Drop root privileges for a while, because root can write every file."""
    before = os.geteuid()
    if before == 0:
        os.seteuid(_OTHER_USER)
    try:
        yield
    finally:
        os.seteuid(before)


@pytest.mark.parametrize("what", ["logs", "metadata"])
def test_lmdb_without_write_permission_prints_a_warning(
    directory: Path, capsys: Capture, what: str
) -> None:
    files = sorted(directory.rglob("*"))
    with without_privileges():
        code = main(["describe", what, str(directory)])
    out, err = capsys.readouterr()
    assert code == EXIT_OK
    assert "127.0.0.1:60062" in out
    assert err == (
        f"warning: no write permission for {directory}, so it is read without a lock: do not start "
        "a node on it until this command has ended\n"
    )
    assert sorted(directory.rglob("*")) == files


def test_lmdb_in_use_without_write_permission_is_rejected(directory: Path, capsys: Capture) -> None:
    (directory / LOCK_FILE).chmod(0o644)
    lock = DirectoryLock(directory / LOCK_FILE)  # like a running node
    try:
        with without_privileges():
            code = main(["describe", "logs", str(directory)])
    finally:
        lock.release()
    out, err = capsys.readouterr()
    assert (code, out) == (EXIT_USAGE, "")
    assert "is in use by a node" in err
    assert "log.mdb-lock" in err
    with without_privileges():
        assert main(["describe", "logs", str(directory)]) == EXIT_OK


def test_the_last_entry_needs_no_write_permission(directory: Path, capsys: Capture) -> None:
    """A file system becomes read-only after a disk error, and its log can be the newest."""
    with without_privileges():
        code = main(["recover", str(directory), "--last-entry", "--json"])
    assert (code, '"is_running": false' in capsys.readouterr().out) == (EXIT_OK, True)


def test_copy_without_lock_file_needs_no_warning(directory: Path, capsys: Capture) -> None:
    directory.chmod(0o755)
    (directory / "log.mdb-lock").unlink()
    assert main(["describe", "logs", str(directory)]) == EXIT_OK
    assert capsys.readouterr().err == ""
