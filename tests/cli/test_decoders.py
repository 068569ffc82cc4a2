"""`raftify-cli describe` with decoders of the user's program."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from examples.memstore.store import HashStore, SetCommand
from raftify.cli.format import MachineDecoder, import_callable
from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from raftify.core.types import ConfState, Entry, HardState, Snapshot, SnapshotMetadata
from raftify.errors import ConfigError
from raftify.node.status.report import EntryDecoder
from raftify.storage.interface import WriteBatch
from raftify.wire.records import SnapshotDescriptor
from tests.cli import sample_program
from tests.cli.log_directories import create_store
from tests.cli.sample_program import TextCommand, TextStore
from tests.support.forked_python import PYTHON
from tests.support.typed_counter import Add, Reset, TypedCounter

Capture = pytest.CaptureFixture[str]

ROOT = Path(__file__).resolve().parents[2]
MODULE = "tests.cli.sample_program"
DECODE_ERROR = "ValueError: missing prefix \N{REPLACEMENT CHARACTER}[31mtext:"


def make_log(path: Path, *proposals: bytes, snapshot: bytes | None = None) -> Path:
    """Create a log with an empty entry at index 2 and `proposals`, and a snapshot at index 2."""
    storage = create_store(path)
    entries = [Entry(term=2, index=2)]
    entries += [Entry(term=2, index=3 + i, data=data) for i, data in enumerate(proposals)]
    storage.write(WriteBatch(entries=entries, hard_state=HardState(2, 1, len(entries) + 1)))
    if snapshot is not None:
        sink = storage.create_snapshot_sink()
        sink.write(snapshot)
        descriptor = SnapshotDescriptor(*sink.finish(), membership=storage.membership())
        metadata = SnapshotMetadata(ConfState(voters=(1,)), index=2, term=2)
        storage.save_snapshot(Snapshot(data=descriptor.encode(), metadata=metadata))
    storage.close()
    return path


@pytest.fixture
def text_log(tmp_path: Path) -> Path:
    return make_log(tmp_path / "log", TextCommand("rain").encode(), b"what?", snapshot=b"abcdef")


def run(
    capture: Capture,
    *arguments: str | Path,
    decoder: EntryDecoder | None = None,
    machine: MachineDecoder | None = None,
) -> tuple[int, list[str], str]:
    code = main([str(a) for a in ("describe", *arguments)], decoder=decoder, machine=machine)
    out, err = capture.readouterr()
    return code, out.splitlines(), err


def data_column(lines: list[str]) -> list[str]:
    """Return the last column of `describe logs`, from the first proposal on."""
    return [line[len("index  term  type                size  ") :] for line in lines[2:-1]]


def state_machine_rows(lines: list[str]) -> list[str]:
    label = "state machine "
    rows = [line.strip() for line in lines if line.strip().startswith(label)]
    return [row.removeprefix(label).strip() for row in rows]


@pytest.mark.slow
def test_entries_are_decoded_and_failures_show_the_bytes(
    text_log: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "160")
    code, lines, err = run(capsys, "logs", text_log, "--decoder", f"{MODULE}:TextCommand")
    assert (code, err) == (EXIT_OK, "")
    assert data_column(lines) == ["text: rain", f"cannot be decoded ({DECODE_ERROR}): what?"]


def test_raw_contains_the_bytes_and_the_decoded_text(text_log: Path, capsys: Capture) -> None:
    code, lines, _ = run(capsys, "logs", text_log, "--raw", decoder=TextCommand)
    assert code == EXIT_OK
    _, first, second = map(json.loads, lines)
    assert (first["data"], first["entry"]) == ("text:rain", "text: rain")
    assert (second["data"], second["decode_error"]) == ("what?", DECODE_ERROR)
    assert "decode_error" not in first
    assert "entry" not in second


def test_option_takes_precedence_and_can_name_a_function(text_log: Path, capsys: Capture) -> None:
    option = ("--decoder", f"{MODULE}:upper_case")
    _, lines, _ = run(capsys, "logs", text_log, *option, decoder=TextCommand)
    assert data_column(lines) == ["TEXT:RAIN", "WHAT?"]


def test_no_op_entries_are_not_decoded(tmp_path: Path, capsys: Capture) -> None:
    _, lines, _ = run(capsys, "logs", make_log(tmp_path / "log", b"x"), decoder=TextCommand)
    assert lines[1].endswith("(first entry of a new leader)")


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("TextStore", "TextStore(abcdef)"),
        ("AsyncTextStore", "TextStore(async abcdef)"),
        ("StreamingTextStore", "StreamingTextStore(abc|def)"),
        ("make_text_store", "TextStore(abcdef)"),
        ("TextStore.decode", "TextStore(abcdef)"),
        ("upper_case", "ABCDEF"),
    ],
)
def test_snapshot_is_restored_into_the_state_machine(
    text_log: Path, capsys: Capture, name: str, shown: str
) -> None:
    code, lines, err = run(capsys, "metadata", text_log, "--machine", f"{MODULE}:{name}")
    assert (code, err) == (EXIT_OK, "")
    assert state_machine_rows(lines) == [shown]
    _, [line], _ = run(capsys, "metadata", text_log, "--machine", f"{MODULE}:{name}", "--raw")
    assert json.loads(line)["state_machine"] == shown


def test_error_of_the_state_machine_is_shown(text_log: Path, capsys: Capture) -> None:
    code, lines, _ = run(capsys, "metadata", text_log, machine=sample_program.TextStoreWithArgument)
    assert code == EXIT_OK
    assert state_machine_rows(lines)[0].startswith("cannot be shown: ConfigError:")
    _, [line], _ = run(
        capsys, "metadata", text_log, "--raw", machine=sample_program.TextStoreWithArgument
    )
    values = json.loads(line)
    assert values["state_machine"] is None
    assert "needs arguments: give --machine a function" in values["state_machine_error"]


def test_corrupted_snapshot_is_reported(text_log: Path, capsys: Capture) -> None:
    [file] = text_log.rglob("*.snapshot")
    file.write_bytes(b"abcdeX")
    _, lines, _ = run(capsys, "metadata", text_log, machine=TextStore)
    assert state_machine_rows(lines)[0].startswith("cannot be shown: StorageCorrupted:")


def test_no_state_machine_without_snapshot_or_decoder(
    tmp_path: Path, text_log: Path, capsys: Capture
) -> None:
    bare = make_log(tmp_path / "bare")
    assert state_machine_rows(run(capsys, "metadata", bare, machine=TextStore)[1]) == []
    assert state_machine_rows(run(capsys, "metadata", text_log)[1]) == []


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("no_colon", "write package.module:Name"),
        (":TextCommand", "write package.module:Name"),
        (
            "tests.cli.no_such:TextCommand",
            "cannot import tests.cli.no_such: ModuleNotFoundError",
        ),
        (f"{MODULE}:NoSuch", f"module {MODULE} has no NoSuch"),
        (f"{MODULE}:NOT_CALLABLE", "must be a class"),
    ],
)
def test_invalid_decoder_names(text_log: Path, capsys: Capture, name: str, message: str) -> None:
    for arguments in (
        ("logs", text_log, "--decoder", name),
        ("metadata", text_log, "--machine", name),
    ):
        code, lines, err = run(capsys, *arguments)
        assert (code, lines) == (EXIT_USAGE, [])
        assert message in err
        assert err.count("\n") == 1


@pytest.mark.parametrize(
    ("files", "end"),
    [
        ({}, "No module named 'first'"),
        ({"first": "\nimport nosuch"}, "No module named 'nosuch' (at first.py:2)"),
        ({"first": "import second", "second": "\n\nx"}, "is not defined (at second.py:3)"),
        ({"first": "import second", "second": "\n)"}, "(second.py, line 2)"),
    ],
)
def test_a_failed_import_names_its_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], end: str
) -> None:
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError) as caught:
        import_callable("first:Shop")
    assert str(caught.value).endswith(end)


def run_program(*command: str | Path) -> str:
    done = subprocess.run(
        [*PYTHON, "-W", "error", "-m", *map(str, command)],
        cwd=ROOT,
        env={**os.environ, "COLUMNS": "120", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        check=True,
        text=True,
        timeout=60,
    )
    assert done.stderr == ""
    return done.stdout


@pytest.mark.slow
@pytest.mark.real
def test_decoders_are_imported_from_the_current_directory(tmp_path: Path, text_log: Path) -> None:
    (tmp_path / "mine.py").write_text("def backwards(data): return data[::-1].decode()\n")
    code = "import sys; sys.path.remove(''); from raftify.cli.main import main; sys.exit(main())"
    done = subprocess.run(
        [sys.executable, "-c", code, "describe", "logs", text_log, "--decoder", "mine:backwards"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        check=True,
        text=True,
        timeout=60,
    )
    assert "niar:txet" in done.stdout


@pytest.mark.slow
@pytest.mark.real
def test_cli_of_memstore(tmp_path: Path) -> None:
    store = HashStore({"colour": "red", "size": "9"})
    command = SetCommand("colour", "blue")
    log = make_log(tmp_path / "log", command.encode(), snapshot=store.snapshot())
    assert str(command) in run_program("examples.memstore.cli", "describe", "logs", log)
    metadata = run_program("examples.memstore.cli", "describe", "metadata", log)
    assert "HashStore(2 keys)" in metadata
    assert "usage: memstore-cli" in run_program("examples.memstore.cli", "--help")


@pytest.mark.parametrize(
    ("options", "defaults"),
    [
        (["--decoder", "tests.support.typed_counter:Entry"], {}),
        (["--machine", "tests.support.typed_counter:TypedCounter"], {}),
        ([], {"decoder": Add | Reset}),
        ([], {"machine": TypedCounter}),
    ],
)
def test_a_union_decodes_the_log(
    tmp_path: Path, capsys: Capture, options: list[str], defaults: dict[str, Any]
) -> None:
    log = make_log(tmp_path / "log", Add(2).encode(), Reset().encode())
    code, lines, _ = run(capsys, "logs", log, *options, **defaults)
    assert code == EXIT_OK
    assert data_column(lines) == [str(Add(2)), str(Reset())]
