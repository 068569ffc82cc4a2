"""Backup files and their commands, without nodes. See also node/start/test_restore.py."""

from __future__ import annotations

import bz2
import errno
import gzip
import io
import itertools
import lzma
import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from examples.kvstore.log_store import SqliteStore
from raftify.cli.backup import _delete_old
from raftify.cli.main import main
from raftify.cli.output import ProgressReport
from raftify.cli.repair import LogSummary, _Answers
from raftify.errors import (
    Compacted,
    ConfigError,
    NotALogDirectory,
    PeerUnreachable,
    StorageCorrupted,
    Unavailable,
)
from raftify.node.start.open_store import open_backend
from raftify.settings.peers import MAX_FEATURE_LEVEL
from raftify.storage.backup_file import read_backup
from raftify.storage.key_value import Backend
from raftify.transport.interface import BackupWriter
from raftify.wire.records import BackupChunk
from tests.cli.log_directories import SQLITE, sample

Capture = pytest.CaptureFixture[str]


def whole(data: bytes) -> BackupChunk:
    return BackupChunk(data, len(data))


GOOD = whole(sample())
HALF = BackupChunk(sample()[:90], 0)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "file").write_bytes(sample())
    return tmp_path / "file"


def backup(responses: Any, *arguments: object, address: str = "a:1") -> int:
    """Run the command. `responses` has the chunks and errors of all its downloads."""
    next_chunk = AsyncMock(side_effect=responses)

    async def send(write: BackupWriter, **_options: object) -> None:
        while True:
            chunk = await next_chunk()
            await write(chunk)
            if chunk.total_bytes:
                return

    node = AsyncMock(backup=send)
    with patch("raftify.cli.options.connect", return_value=node):
        return main(["backup", address, *map(str, arguments)])


def restore(file: Path, directory: Path, *options: str, now: float = 1.8e9) -> int:
    """Run the command at the time `now`. No member answers; `test_repair.py` has the others."""
    with (
        patch("raftify.cli.repair._ask", return_value=_Answers([], [], {})),
        patch("time.time", return_value=now),
    ):
        return main(["restore", str(file), f"--data-dir={directory}", "--address=b:1", *options])


def test_each_flipped_bit_and_truncation_is_detected(file: Path) -> None:
    assert main(["verify", str(file)]) == 0
    data = sample()
    damaged = [data + b"\0", *(data[:size] for size in range(len(data)))]
    damaged += [(int.from_bytes(data) ^ 1 << i).to_bytes(len(data)) for i in range(8 * len(data))]
    for content in damaged:
        file.unlink()
        file.write_bytes(content)
        with pytest.raises(StorageCorrupted):
            read_backup(file, lambda *_: None)
    assert main(["verify", str(file)]) == 1
    assert restore(file, file.parent / "data") == 2
    assert [*file.parent.iterdir()] == [file]


@pytest.mark.parametrize(
    ("responses", "message"),
    [
        ([HALF, PeerUnreachable("lost")], "a:1: lost"),
        ([HALF, Compacted("")] * 3, "snapshot_keep_bytes"),
        ([HALF, Unavailable("")] * 3, "a new leader has replaced entries of a:1"),
        ([BackupChunk(HALF.data, 90)], "truncated"),
    ],
)
def test_a_failed_backup_changes_no_file(
    tmp_path: Path, capsys: Capture, responses: Any, message: str
) -> None:
    assert backup([GOOD], tmp_path, "--keep=1") == 0
    (good,) = tmp_path.iterdir()
    assert backup(responses, good) != 0
    assert backup(responses, tmp_path, "--keep=1") != 0
    assert message in capsys.readouterr().err
    assert ([*tmp_path.iterdir()], good.read_bytes()) == ([good], sample())


def test_a_backup_begins_again_and_uses_the_next_member(file: Path) -> None:
    responses = [HALF, PeerUnreachable(""), HALF, Compacted(""), GOOD]
    assert backup(responses, file, address="a:1,b:1") == 0
    assert (file.read_bytes(), file.stat().st_mode & 0o777) == (sample(), 0o600)


@pytest.mark.slow
def test_retention_deletes_only_its_own_files(tmp_path: Path, file: Path) -> None:
    assert backup([whole(sample("new"))], tmp_path, "--keep=1") == 0
    (tmp_path / "raftify-old-20000101T000000.000000Z.backup").write_text("not a backup")
    foreign, created = {*tmp_path.iterdir()}, list[Path]()
    for _ in range(3):
        assert backup([GOOD], tmp_path, "--keep=2") == 0
        created += {*tmp_path.iterdir()} - foreign - {*created}
    assert {*tmp_path.iterdir()} == foreign | {*created[1:]}
    future = created[2].rename(tmp_path / "raftify-old-29990101T000000.000000Z.backup")
    assert backup([GOOD], tmp_path, "--keep=1") == 0
    (kept,) = {*tmp_path.iterdir()} - foreign
    assert kept not in (future, *created)


def test_retention_keeps_the_backups_of_a_cluster_with_equal_members(tmp_path: Path) -> None:
    files = [sample(random_uid="first"), sample(index=9, random_uid="second")]
    for data in files:
        assert backup([whole(data)], tmp_path, "--keep=1") == 0
    assert {path.read_bytes() for path in tmp_path.iterdir()} == {*files}


def test_a_refused_backup_ends_after_its_header(file: Path, capsys: Capture) -> None:
    """A member that has sent a whole backup records its time, which suppresses the alert."""
    recovered = sample("recovered", index=9)
    chunks = iter([BackupChunk(recovered[:-1], 0), BackupChunk(recovered[-1:], 1)])
    assert backup(chunks, file) == 2
    assert "from before a recovery" in capsys.readouterr().err
    assert next(chunks, None) is not None


def test_a_file_that_appears_during_the_download_is_not_replaced(tmp_path: Path) -> None:
    def responses() -> Any:
        (tmp_path / "file").write_text("notes")
        yield GOOD

    assert backup(responses(), tmp_path / "file") == 2
    assert (tmp_path / "file").read_text() == "notes"


def test_uncommitted_entries_do_not_make_a_backup_the_newest(tmp_path: Path) -> None:
    stale = sample(index=20, term=2, stale_from=6)
    (tmp_path / "raftify-old-20000101T000000.000000Z.backup").write_bytes(stale)
    newer = [sample(index=10), sample(index=11)]
    for data in newer:
        assert backup([whole(data)], tmp_path, "--keep=2") == 0
    assert {path.read_bytes() for path in tmp_path.iterdir()} == {*newer}


def test_retention_after_the_clock_was_ahead(tmp_path: Path, file: Path) -> None:
    file.rename(tmp_path / "raftify-old-29990101T000000.000000Z.backup")
    newer = [sample(index=7), sample(index=8)]
    for data in newer:
        assert backup([whole(data)], tmp_path, "--keep=2") == 0
    assert {path.read_bytes() for path in tmp_path.iterdir()} == {*newer}


@pytest.mark.parametrize("method", ["open", "unlink"])
def test_a_file_of_another_user_does_not_stop_the_retention(
    tmp_path: Path, file: Path, capsys: Capture, method: str
) -> None:
    foreign = file.rename(tmp_path / "raftify-old-20000101T000000.000000Z.backup")
    original = getattr(Path, method)

    def refuse(path: Path, *arguments: object, **keywords: object) -> object:
        if path == foreign:
            raise PermissionError(13, "Permission denied", str(path))
        return original(path, *arguments, **keywords)

    with patch.object(Path, method, refuse):
        for index in (7, 8, 9):
            assert backup([whole(sample(index=index))], tmp_path, "--keep=1") == 0
    assert {path.read_bytes() for path in tmp_path.iterdir()} == {sample(), sample(index=9)}
    assert foreign.name in capsys.readouterr().err


def test_two_schedules_in_one_directory_keep_a_backup(tmp_path: Path) -> None:
    with patch("raftify.cli.backup._delete_old") as delete:
        for _ in range(2):
            assert backup([GOOD], tmp_path, "--keep=1") == 0
    for call in delete.call_args_list:  # both have saved their file before one deletes
        _delete_old(*call.args)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [sample()]


@pytest.mark.parametrize("missing", [1, 37, 40])
def test_a_truncated_file_does_not_count_as_a_backup(tmp_path: Path, missing: int) -> None:
    assert backup([GOOD], tmp_path, "--keep=2") == 0
    truncated = sample(index=7)[:-missing]
    (tmp_path / "raftify-old-20000101T000000.000000Z.backup").write_bytes(truncated)
    assert backup([whole(sample(index=8))], tmp_path, "--keep=2") == 0
    assert {p.read_bytes() for p in tmp_path.iterdir()} == {sample(), truncated, sample(index=8)}


def test_a_schedule_fails_if_its_output_is_closed(tmp_path: Path, capsys: Capture) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as pipe, patch("sys.stdout", pipe):
        assert backup([GOOD], tmp_path, "--every=0.001") == 1
    assert "output was closed" in capsys.readouterr().err


@pytest.mark.slow
def test_a_file_is_not_replaced_by_less_data(file: Path) -> None:
    assert backup([whole(sample(index=5))], file, "--stale") == 2
    assert backup([whole(sample("reinstalled", index=9))], file) == 2
    assert backup([whole(sample(index=9, random_uid="initialized again"))], file) == 2
    # The restore may have used an older backup.
    assert backup([whole(sample("restored", index=9, predecessor_uids=("old",)))], file) == 2
    assert ([*file.parent.iterdir()], file.read_bytes()) == ([file], sample())
    assert backup([whole(sample(index=9))], file) == 0
    file.write_bytes(b"")  # as from mktemp
    assert backup([GOOD], file, "--stale") == 0


@pytest.mark.parametrize(
    "fields", [{"index": 1}, {"index": 2**64 - 1}, {"max_id": 2**64 - 1}, {"term": 1}, {"term": 4}]
)
def test_impossible_numbers_with_a_correct_checksum(file: Path, fields: Any) -> None:
    file.write_bytes(sample(**fields))
    assert (main(["verify", str(file)]), restore(file, file.parent / "data")) == (1, 2)
    assert [*file.parent.iterdir()] == [file]


def test_a_newer_backup_is_not_reported_as_damaged(file: Path, capsys: Capture) -> None:
    file.write_bytes(sample(feature_level=MAX_FEATURE_LEVEL + 1))
    assert (main(["verify", str(file)]), restore(file, file.parent / "data")) == (2, 2)
    assert capsys.readouterr().err.count("needs a newer release") == 2
    assert [*file.parent.iterdir()] == [file]


@pytest.mark.parametrize(
    ("program", "data"),
    [
        ("gzip", gzip.compress(sample())),
        ("xz", lzma.compress(sample())),
        ("bzip2", bz2.compress(sample())),
        ("zstd", bytes.fromhex("28b52ffd240001000099e9d851")),
    ],
    ids=["gzip", "xz", "bzip2", "zstd"],
)
def test_a_compressed_backup_is_not_reported_as_damaged(
    file: Path, capsys: Capture, program: str, data: bytes
) -> None:
    file.write_bytes(data)
    assert (main(["verify", str(file)]), restore(file, file.parent / "data")) == (2, 2)
    assert capsys.readouterr().err.count(f"compressed with {program}: unpack it first") == 2


def test_verify_does_not_read_standard_input(capsys: Capture) -> None:
    assert main(["verify", "-"]) == 2
    assert "needs a file" in capsys.readouterr().err


def test_a_pipe_is_not_reported_as_damaged(tmp_path: Path, capsys: Capture) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with pipe.open("r+b", buffering=0) as writer:
        writer.write(sample())
        assert main(["verify", str(pipe)]) == 2
    assert "not a regular file" in capsys.readouterr().err


@pytest.mark.parametrize(("link", "target"), [("restore.new", "other"), ("LOCK", "other/notes")])
def test_a_restore_follows_no_links(tmp_path: Path, file: Path, link: str, target: str) -> None:
    for name in ("data", "other"):
        (tmp_path / name).mkdir()
    (tmp_path / "other/notes").write_text("notes")
    (tmp_path / "data" / link).symlink_to(tmp_path / target)
    assert restore(file, tmp_path / "data") == 2
    assert (tmp_path / "other/notes").read_text() == "notes"


def test_a_schedule_outlasts_a_missing_certificate(tmp_path: Path) -> None:
    def responses() -> Any:
        yield from (GOOD, ConfigError("cannot read the key"), GOOD)
        signal.raise_signal(signal.SIGTERM)
        yield from itertools.repeat(PeerUnreachable("stopped"))

    assert backup([ConfigError("cannot read the key")], tmp_path, "--every=0.001") == 2
    assert backup(responses(), tmp_path, "--every=0.001") == 0
    assert len([*tmp_path.iterdir()]) == 2


def test_a_schedule_continues_after_a_failure(tmp_path: Path, capsys: Capture) -> None:
    def responses() -> Any:
        yield from (GOOD, PeerUnreachable("lost"), GOOD, GOOD)
        signal.raise_signal(signal.SIGTERM)
        yield from itertools.repeat(PeerUnreachable("stopped"))

    assert backup(responses(), tmp_path, "--every=0.001", "--keep=2") == 0
    out, err = capsys.readouterr()
    assert (out.count("Saved"), err.count("lost"), len([*tmp_path.iterdir()])) == (3, 1, 2)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_restores_for_the_owner_of_a_mount_point(file: Path) -> None:
    directory = file.parent / "data"
    (directory / "lost+found").mkdir(parents=True)
    os.chown(directory, 1234, 1234)
    assert restore(file, directory) == 0
    assert [p.name for p in directory.rglob("*") if p.stat().st_uid != 1234] == ["lost+found"]


def test_a_backup_with_more_entries_is_not_replaced(file: Path, capsys: Capture) -> None:
    assert backup([whole(sample(index=5))], file) == 2
    assert ("the last copy" in capsys.readouterr().err, file.read_bytes()) == (True, sample())


def test_a_repeated_restore_keeps_data_that_was_moved_back(file: Path) -> None:
    directory = file.parent / "data"
    (directory / "restore.new").mkdir(parents=True)
    (directory / "log.mdb").write_text("the only log")
    assert restore(file, directory) == 2
    assert (directory / "log.mdb").read_text() == "the only log"


@pytest.mark.slow
@pytest.mark.parametrize("clock", [0.0, 1.7e9, 5e9])
def test_a_later_restore_has_a_higher_term(file: Path, clock: float) -> None:
    def term_of_restore(name: str, now: float, *options: str) -> int:
        assert restore(file, file.parent / name, *options, now=now) == 0
        return LogSummary.of(file.parent / name).node_term

    first = term_of_restore("first", 1.8e9)
    assert term_of_restore("second", 1.8e9 + 1) == first + 10**6
    assert restore(file, file.parent / "third", now=clock) == 1
    # A clock after the year 2112 must not lead to a term that counts as an attack.
    assert 10**9 < term_of_restore("third", clock, "--after-term=3") < 2**51
    assert term_of_restore("fourth", clock, f"--after-term={first}") >= first + 10**9
    assert main(["set-aside", str(file.parent / "first")]) == 0
    assert term_of_restore("first", clock, "--after-term=3") >= first + 10**9


def test_a_restore_exceeds_a_replaced_term_that_is_ahead_of_the_clock(file: Path) -> None:
    directory = file.parent / "data[1]"
    assert restore(file, directory) == 0
    with closing(open_backend(None, directory)) as storage:
        storage.recover(now=1.8e9 + 60)
    recovered = LogSummary.of(directory).node_term
    assert main(["set-aside", str(directory)]) == 0
    (corrupted := file.parent / "data[1].old-0").mkdir()
    (corrupted / "log.mdb").write_text("not a log")
    assert restore(file, directory, now=1.8e9 + 120) == 0
    assert LogSummary.of(directory).node_term > recovered


def test_two_restores_of_a_recent_recovery_do_not_get_one_term(file: Path, capsys: Capture) -> None:
    file.write_bytes(sample(node_term=1_800_000_000 * 10**6))
    assert restore(file, file.parent / "data", now=1.8e9 + 60) == 1
    assert "Wait 941 s, or pass --after-term" in capsys.readouterr().err
    assert restore(file, file.parent / "data", now=1.8e9 + 1001) == 0


def test_invalid_arguments(tmp_path: Path, file: Path) -> None:
    assert restore(file, tmp_path) == 2
    assert restore(file, tmp_path / "data", f"--after-term={2**52 + 1}") == 2
    assert restore(file, tmp_path / "data", "--address=0.0.0.0:7171") == 2
    file.write_text("notes")
    for options in ([], ["--keep=0"], ["--keep=1", "--stale"]):
        assert backup([], tmp_path, *options) == 2
    assert backup([], file) == backup([], file, "--every=1") == backup([], file / "x") == 2
    assert ([*tmp_path.iterdir()], file.read_text()) == ([file], "notes")


@pytest.mark.slow
@pytest.mark.parametrize("backend", [None, SqliteStore])
def test_a_restore_that_is_interrupted_at_any_step(file: Path, backend: Backend | None) -> None:
    options = [SQLITE] if backend else []
    remaining = 0

    def failing(function: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object, **keywords: object) -> object:
            nonlocal remaining
            if (remaining := remaining - 1) < 0:
                raise KeyboardInterrupt
            return function(*arguments, **keywords)

        return call

    calls: Any = {n: failing(getattr(os, n)) for n in ("rename", "replace", "rmdir", "unlink")}
    for step in itertools.count():
        directory, remaining = file.parent / str(step), step
        with patch.multiple(os, **calls):
            code = restore(file, directory, *options)
        if code:
            with pytest.raises(NotALogDirectory, match="did not finish"):
                open_backend(backend, directory)
            assert restore(file, directory, *options) == 0
        assert restore(file, directory) == 2
        storage = open_backend(backend, directory)
        with storage.open_snapshot(storage.latest_snapshot()) as state:
            assert (state.read(), storage.entries(6, 7)[0].data) == (b"state", b"entry")
        assert (storage.was_copied(), [*storage.membership().peers]) == (False, [2])
        storage.close()
        if not code:
            break
    assert step > 8


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_shows_a_bar_with_rate_and_remaining_time(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Output(io.StringIO):
        def isatty(self) -> bool:
            return is_terminal

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "1")
    with patch("sys.stderr", Output()) as output, ProgressReport() as progress:
        update = progress.step("receiving [red]\x1b[2J")
        update(1024, 4096)
        update(2048, 4096)
        assert output.getvalue().count("\x1b[?25l") == output.getvalue().count(
            "\x1b[?25h"
        )  # cursor
    text = output.getvalue()
    bar = r"receiving \[red\].*2\.0/4\.0 KiB.*B/s.*0:00:0\d"
    assert re.search(bar, text) if is_terminal else text == ""
    assert "\x1b[2J" not in text


def test_only_a_verified_backup_goes_to_standard_output(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert backup([BackupChunk(HALF.data, 90)], "-") != 0
    assert backup([GOOD], "-", "--keep=1") == 2
    assert capsysbinary.readouterr().out == b""
    monkeypatch.setenv("RAFTIFY_ADDRESS", "a:1")
    assert backup([HALF, Compacted(""), GOOD], "--json", address="-") == 0
    out, err = capsysbinary.readouterr()
    assert (out, b'"checksum"' in err) == (sample(), True)
    with (
        patch("sys.stdout.buffer.write", side_effect=BrokenPipeError),
        patch("raftify.cli.backup.discard_output"),
    ):
        assert backup([GOOD], "-") == 1
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize("is_named", [True, False])
def test_a_backup_can_go_to_a_pipe(tmp_path: Path, is_named: bool) -> None:
    os.mkfifo(fifo := tmp_path / "named.fifo")
    with os.fdopen(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
        path = fifo if is_named else f"/dev/fd/{pipe.fileno()}"
        assert backup([GOOD], path, "--keep=1") == 2
        assert backup([GOOD], path) == 0
        assert pipe.read() == sample()


def test_a_backup_can_go_to_the_descriptor_of_an_empty_file(
    tmp_path: Path, capsys: Capture
) -> None:
    with (tmp_path / "output").open("w+b") as output:
        path = f"/dev/fd/{output.fileno()}"
        assert backup([GOOD], path) == 0
        assert backup([GOOD], path) == 2
        assert "is not empty" in capsys.readouterr().err
        assert output.read() == sample()


@pytest.mark.parametrize("content", [None, b"", sample()], ids=["missing", "empty", "backup"])
def test_a_backup_does_not_replace_a_link(
    tmp_path: Path, capsys: Capture, content: bytes | None
) -> None:
    target = tmp_path / "target"
    if content is not None:
        target.write_bytes(content)
    (link := tmp_path / "link").symlink_to(target)
    assert backup([GOOD], link) == 2
    assert f"is a symbolic link to {target}" in capsys.readouterr().err
    assert link.is_symlink()


def test_a_link_to_standard_output_is_not_replaced(tmp_path: Path) -> None:
    with (tmp_path / "output").open("w") as output, patch("sys.stdout", output):
        (link := tmp_path / "stdout").symlink_to(output.name)
        assert backup([GOOD], link) == 0
    assert link.is_symlink()
    assert (tmp_path / "output").read_bytes() == sample()


def test_a_partial_write_to_standard_output_is_continued(
    capsysbinary: pytest.CaptureFixture[bytes],
) -> None:
    write = sys.stdout.buffer.write
    with patch("sys.stdout.buffer.write", lambda data: write(data[:50])):
        assert backup([GOOD], "-") == 0
    assert capsysbinary.readouterr().out == sample()


@pytest.mark.parametrize("damaged", ["snapshots/*", "log.mdb"])
def test_verify_checks_a_data_directory(file: Path, damaged: str, capsys: Capture) -> None:
    directory = file.parent / "data"
    assert restore(file, directory) == 0
    capsys.readouterr()
    assert main(["verify", str(directory)]) == 0
    assert capsys.readouterr().out == f"{directory} is valid\n"
    [path] = directory.glob(damaged)
    data = bytearray(path.read_bytes())
    data[min(16, len(data) - 1)] ^= 1
    path.write_bytes(data)
    assert main(["verify", str(directory)]) == 1
    assert path.name in capsys.readouterr().err


def test_verify_warns_of_a_stale_backup(tmp_path: Path, capsys: Capture) -> None:
    for stale_from in (0, 6):
        (file := tmp_path / "backup").write_bytes(sample(stale_from=stale_from))
        assert main(["verify", str(file)]) == 0
        assert ("--stale" in capsys.readouterr().out) == bool(stale_from)


def test_verify_names_a_file_that_it_cannot_read(file: Path, capsys: Capture) -> None:
    with patch.object(Path, "open", side_effect=PermissionError(errno.EACCES, "denied")):
        assert main(["verify", str(file)]) == 2
    assert str(file) in capsys.readouterr().err
