"""A live note survives a killed process, and only its owner uses it."""

import os
import subprocess
import sys

import pytest

from raftify.storage import backend as live_note
from raftify.storage.backend import NOTE_LENGTH, open_live_note

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the folder")

WRITER = """
import os, sys
from raftify.storage.backend import open_live_note
open_live_note(sys.argv[1]).numbers[-1] = 2**64 - 1
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
@pytest.mark.real
def test_the_numbers_survive_a_killed_process_until_they_are_deleted(tmp_path):
    key = f"{tmp_path} {os.getpid()}"
    assert subprocess.run([sys.executable, "-c", WRITER, key], check=False).returncode == -9
    note = open_live_note(key)
    assert list(note.numbers) == [0] * (NOTE_LENGTH - 1) + [2**64 - 1]
    note.delete()
    note = open_live_note(key)
    note.delete()
    assert not any(note.numbers)


@pytest.mark.parametrize("fault", ["no folder", "link", "another owner"])
def test_there_is_no_note_in_an_unusable_place(fault, tmp_path, monkeypatch):
    monkeypatch.setattr(live_note, "_FOLDER", tmp_path)
    assert open_live_note("key") is not None
    (file,) = tmp_path.iterdir()
    if fault == "no folder":
        monkeypatch.setattr(live_note, "_FOLDER", tmp_path / "missing")
    elif fault == "link":
        file.symlink_to(file.rename(tmp_path / "target"))
    else:
        monkeypatch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
    assert open_live_note("key") is None


def test_a_note_on_a_disk_belongs_to_one_boot(tmp_path, monkeypatch):
    boot_id = tmp_path / "boot_id"
    monkeypatch.setattr(live_note, "_FOLDER", tmp_path)
    monkeypatch.setattr(live_note, "_BOOT_ID", boot_id)
    assert open_live_note("key") is None
    boot_id.write_text("first")
    open_live_note("key").numbers[0] = 7
    assert open_live_note("key").numbers[0] == 7
    boot_id.write_text("second")
    assert not any(open_live_note("key").numbers)
