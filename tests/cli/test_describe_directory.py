"""`raftify-cli describe logs|metadata` on real log directories."""

from __future__ import annotations

import json
import os
import subprocess
import tomllib
from pathlib import Path

import pytest
from rich.cells import cell_len

from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from tests.cli.log_directories import create_long_log, create_sample_log, create_store
from tests.cli.writer import writing
from tests.support.forked_python import PYTHON

Capture = pytest.CaptureFixture[str]
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def sample(tmp_path: Path) -> Path:
    create_sample_log(tmp_path / "log")
    return tmp_path / "log"


@pytest.fixture
def long(tmp_path: Path) -> Path:
    create_long_log(tmp_path / "log", 10_000)
    return tmp_path / "log"


def run(capture: Capture, *arguments: str | Path) -> tuple[int, list[str], str]:
    code = main([str(a) for a in arguments])
    out, err = capture.readouterr()
    return code, out.splitlines(), err


def file_contents(path: Path) -> dict[str, tuple[int, bytes]]:
    """Return the modification time and content of each file, to detect changes.

    The reader table of LMDB is left out: every reader must register there, or the writer would
    overwrite the pages that it reads.
    """
    return {
        str(file.relative_to(path)): (file.stat().st_mtime_ns, file.read_bytes())
        for file in sorted(path.rglob("*"))
        if file.is_file() and not file.name.endswith("-lock")
    }


def data_file(path: Path) -> Path:
    (data,) = path.glob("*.mdb")
    return data


def test_table_of_all_entry_types(sample: Path, capsys: Capture) -> None:
    code, lines, err = run(capsys, "describe", "logs", sample)
    assert (code, err) == (EXIT_OK, "")
    assert lines[:6] == [
        "index  term  type               bytes  data",
        "    2     2  no-op                  0  (first entry of a new leader)",
        "    3     2  internal               0  reserve a node id for 127.0.0.1:60062",
        "    4     2  conf-change-v2        27  add voter 2 at 127.0.0.1:60062",
        "    5     2  normal                18  SET greeting hello",
        "    6     3  normal                 4  0x0001feff",
    ]
    assert lines[6].startswith("    7     3  normal               340  grüße, 世界! grüße")
    assert lines[6].endswith("…")
    assert lines[7:] == ["6 shown; entries in the log: 2 to 7 (6 entries)"]


def test_raw_prints_one_json_object_per_line(sample: Path, capsys: Capture) -> None:
    code, lines, _ = run(capsys, "describe", "logs", sample, "--raw")
    assert code == EXIT_OK
    entries = [json.loads(line) for line in lines]
    assert entries[0] == {"index": 2, "term": 2, "type": "no-op", "size": 0}
    assert entries[2] == {
        "index": 4,
        "term": 2,
        "type": "conf-change-v2",
        "size": entries[2]["size"],
        "transition": "auto",
        "changes": [{"action": "add_voter", "node_id": 2, "address": "127.0.0.1:60062"}],
    }
    assert entries[3]["data"] == "SET greeting hello"
    assert entries[4]["data_hex"] == "0001feff"
    assert entries[5]["data"] == "grüße, 世界! " * 20


@pytest.mark.parametrize(
    ("options", "first", "last"),
    [
        ([], 2, 7),
        (["--from", "4"], 4, 7),
        (["--to", "4"], 2, 4),
        (["--from", "3", "--to", "5"], 3, 5),
        (["--from", "5", "--to", "5"], 5, 5),
        (["--limit", "2"], 2, 3),
        (["--tail", "2"], 6, 7),
        (["--from", "3", "--limit", "2"], 3, 4),
        (["--to", "5", "--tail", "2"], 4, 5),
        (["--from", "0", "--to", "1000"], 2, 7),
        (["--tail", "1000"], 2, 7),
        (["--from", "8"], 8, 7),
        (["--to", "1"], 2, 1),
        (["--limit", "0"], 2, 1),
    ],
)
def test_selection_of_entries(
    sample: Path, capsys: Capture, options: list[str], first: int, last: int
) -> None:
    code, lines, _ = run(capsys, "describe", "logs", sample, "--raw", *options)
    assert code == EXIT_OK
    assert [json.loads(line)["index"] for line in lines] == list(range(first, last + 1))


def test_empty_log(tmp_path: Path, capsys: Capture) -> None:
    create_store(tmp_path / "log").close()
    code, lines, err = run(capsys, "describe", "logs", tmp_path / "log")
    assert (code, err) == (EXIT_OK, "")
    assert lines[-1] == "0 shown; entries in the log: none"


def test_output_fits_into_80_columns_without_colors(sample: Path, capsys: Capture) -> None:
    for what in ("logs", "metadata"):
        _, lines, _ = run(capsys, "describe", what, sample)
        assert max(cell_len(line) for line in lines) <= 80
        assert not any("\x1b" in line for line in lines)


def test_metadata_as_tables(sample: Path, capsys: Capture) -> None:
    code, lines, err = run(capsys, "describe", "metadata", sample)
    assert (code, err) == (EXIT_OK, "")
    rows = [" ".join(line.split()) for line in lines]
    for row in (
        "node id 1",
        "cluster id default",
        "store id cafe0123",
        "term 3",
        "voted for node 1",
        "committed up to 7 or later",
        "entries 2 to 7 (6 entries)",
        "1 voter 127.0.0.1:60061 -",
        "2 127.0.0.1:60062",
        "2 beef4567",
    ):
        assert row in rows


def test_metadata_as_json(sample: Path, capsys: Capture) -> None:
    code, lines, _ = run(capsys, "describe", "metadata", sample, "--raw")
    assert (code, len(lines)) == (EXIT_OK, 1)
    state = json.loads(lines[0])
    assert (state["node_id"], state["cluster_id"], state["store_id"]) == (
        1,
        "default",
        "cafe0123",
    )
    assert (state["term"], state["vote"], state["commit"]) == (3, 1, 7)
    assert (state["first_index"], state["last_index"]) == (2, 7)
    assert state["snapshot"] == {"index": 1, "term": 1, "file_id": "", "size_bytes": 0}
    assert state["membership"]["voters"] == [1]
    assert state["membership"]["peers"]["1"]["address"] == "127.0.0.1:60061"
    assert state["membership"]["reserved_ids"] == {"127.0.0.1:60062": 2}
    assert state["known_store_ids"] == {"2": "beef4567"}
    assert sum(state["files"].values()) > 0


@pytest.mark.parametrize("what", ["logs", "metadata"])
@pytest.mark.parametrize("raw", [[], ["--raw"]], ids=["table", "raw"])
def test_files_stay_unchanged(sample: Path, capsys: Capture, what: str, raw: list[str]) -> None:
    before = file_contents(sample)
    assert run(capsys, "describe", what, sample, *raw)[0] == EXIT_OK
    assert file_contents(sample) == before


@pytest.mark.parametrize("what", ["logs", "metadata"])
@pytest.mark.parametrize("kind", ["missing", "empty", "file", "other"])
def test_path_without_a_log(tmp_path: Path, capsys: Capture, what: str, kind: str) -> None:
    path = tmp_path / "path"
    if kind == "file":
        path.write_text("not a log")
    elif kind != "missing":
        path.mkdir()
    if kind == "other":
        (path / "notes.txt").write_text("not a log")
    before = file_contents(tmp_path)
    code, lines, err = run(capsys, "describe", what, path)
    assert (code, lines) == (EXIT_USAGE, [])
    assert err.startswith("raftify-cli: error: ")
    assert str(path) in err
    assert err.count("\n") == 1
    assert file_contents(tmp_path) == before
    assert path.exists() == (kind != "missing")


@pytest.mark.parametrize("what", ["logs", "metadata"])
def test_corrupted_log(sample: Path, capsys: Capture, what: str) -> None:
    data = data_file(sample)
    content = data.read_bytes()
    data.write_bytes(content[:5000])
    code, _, err = run(capsys, "describe", what, sample)
    assert code == EXIT_USAGE
    assert err.startswith("raftify-cli: error: ")
    assert err.count("\n") == 1
    data.write_bytes(b"\xa5" * len(content))
    code, _, err = run(capsys, "describe", what, sample)
    assert code == EXIT_USAGE
    assert err.count("\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize("raw", [[], ["--raw"]], ids=["table", "raw"])
def test_entries_before_a_corrupted_one_are_printed(
    long: Path, capsys: Capture, raw: list[str]
) -> None:
    data = data_file(long)
    content = data.read_bytes()
    assert content.count(b"proposal 5500") == 1
    data.write_bytes(content.replace(b"proposal 5500", b"proposal 5600"))
    code, _, err = run(capsys, "describe", "logs", long, *raw)
    assert code == EXIT_USAGE
    assert "log.mdb" in err
    assert err.count("\n") == 1
    code, lines, _ = run(capsys, "describe", "logs", long, "--raw", "--to", "2000")
    assert code == EXIT_OK
    assert [json.loads(line)["index"] for line in lines] == list(range(2, 2001))


def test_path_that_is_too_long(capsys: Capture) -> None:
    code, _, err = run(capsys, "describe", "logs", "x" * 5000)
    assert code == EXIT_USAGE
    assert err.startswith("raftify-cli: error: ")
    assert err.count("\n") == 1


@pytest.mark.skipif(os.geteuid() == 0, reason="root can read everything")
def test_directory_without_read_permission(sample: Path, capsys: Capture) -> None:
    sample.chmod(0)
    try:
        code, _, err = run(capsys, "describe", "logs", sample)
    finally:
        sample.chmod(0o755)
    assert code == EXIT_USAGE
    assert err.count("\n") == 1


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["describe"],
        ["describe", "nothing"],
        ["describe", "logs"],
        ["describe", "logs", "path", "--from", "x"],
        ["describe", "logs", "path", "--from", "-1"],
        ["describe", "logs", "path", "--limit", "1", "--tail", "1"],
        ["describe", "node", "127.0.0.1:1", "--timeout", "0"],
        ["describe", "node", "127.0.0.1:1", "--timeout", "soon"],
    ],
)
def test_wrong_usage(capsys: Capture, arguments: list[str]) -> None:
    code, lines, err = run(capsys, *arguments)
    assert (code, lines) == (EXIT_USAGE, [])
    assert "usage: raftify-cli" in err


def test_from_greater_than_to(sample: Path, capsys: Capture) -> None:
    code, _, err = run(capsys, "describe", "logs", sample, "--from", "5", "--to", "3")
    assert code == EXIT_USAGE
    assert err == "raftify-cli: error: --from 5 is greater than --to 3\n"


def test_version_is_that_of_the_distribution(capsys: Capture) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert run(capsys, "--version") == (
        EXIT_OK,
        [f"raftify-cli {project['version']}"],
        "",
    )


def test_help(capsys: Capture) -> None:
    code, lines, _ = run(capsys, "describe", "node", "--help")
    assert code == EXIT_OK
    assert "exit codes:" in lines


# -- in a separate process --------------------------------------------------------------------

CLI = (*PYTHON, "-W", "error", "-m", "raftify.cli.main")


@pytest.mark.slow
@pytest.mark.real
def test_long_log_through_a_pipe(long: Path) -> None:
    done = subprocess.run(
        [*CLI, "describe", "logs", long], capture_output=True, text=True, check=True, timeout=50
    )
    lines = done.stdout.splitlines()
    assert len(lines) == 10_002
    assert lines[1].endswith("proposal 2")
    assert lines[-2].endswith("proposal 10001")
    assert done.stderr == ""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("raw", [[], ["--raw"]], ids=["table", "raw"])
def test_closed_pipe_is_no_error(long: Path, raw: list[str]) -> None:
    with subprocess.Popen(
        [*CLI, "describe", "logs", long, *raw],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(timeout=50) == EXIT_OK


@pytest.mark.slow
@pytest.mark.real
def test_output_in_ascii(sample: Path) -> None:
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    done = subprocess.run(
        [*CLI, "describe", "logs", sample],
        capture_output=True,
        check=True,
        timeout=50,
        env=environment,
    )
    assert b"gr??e" in done.stdout
    raw = subprocess.run(
        [*CLI, "describe", "logs", sample, "--raw"],
        capture_output=True,
        check=True,
        timeout=50,
        env=environment,
    )
    assert json.loads(raw.stdout.splitlines()[-1])["data"].startswith("grüße")


@pytest.mark.slow
@pytest.mark.real
def test_read_while_another_process_writes(sample: Path, capsys: Capture) -> None:
    seen = 7
    with writing(sample, burst=100) as writer:
        for _ in range(10):
            writer.start()
            # The writer is still running, so only a part of its entries is visible, without gaps.
            code, lines, err = run(capsys, "describe", "logs", sample, "--raw")
            assert (code, err) == (EXIT_OK, "")
            indices = [json.loads(line)["index"] for line in lines]
            assert indices == list(range(2, indices[-1] + 1))
            assert indices[-1] >= seen
            seen = writer.wait()
            code, lines, _ = run(capsys, "describe", "metadata", sample, "--raw")
            assert json.loads(lines[0])["last_index"] == seen
    assert seen == 7 + 1000
