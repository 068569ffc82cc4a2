"""`raftify-cli describe logs` and `describe metadata` with a log in RocksDB."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from raftify.storage.rocksdb import RocksDbStorage
from tests.cli.log_directories import create_sample_log
from tests.cli.writer import writing

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def sample(tmp_path: Path) -> Path:
    create_sample_log(tmp_path / "rocksdb", RocksDbStorage.create)
    return tmp_path / "rocksdb"


def shown(capsys: Capture, *arguments: str | Path) -> str:
    assert main(["describe", *map(str, arguments)]) == EXIT_OK
    out, err = capsys.readouterr()
    assert err == ""
    return out


def test_output_is_the_same_as_for_lmdb(sample: Path, tmp_path: Path, capsys: Capture) -> None:
    create_sample_log(tmp_path / "lmdb")
    for raw in ([], ["--raw"]):
        assert shown(capsys, "logs", sample, *raw) == shown(capsys, "logs", tmp_path / "lmdb", *raw)
    rocksdb, lmdb = (
        json.loads(shown(capsys, "metadata", path, "--raw")) for path in (sample, tmp_path / "lmdb")
    )
    assert any(name.startswith("log.rocksdb/") for name in rocksdb["files"])
    for key in ("path", "files"):
        del rocksdb[key], lmdb[key]
    assert rocksdb == lmdb
    assert "greeting" in shown(capsys, "logs", sample, "--tail", "3")


def test_corrupted_log(sample: Path, capsys: Capture) -> None:
    for table in sample.glob("log.rocksdb/*.sst"):
        table.write_bytes(b"x" * table.stat().st_size)
    for what in ("logs", "metadata"):
        assert main(["describe", what, str(sample)]) == EXIT_USAGE
        out, err = capsys.readouterr()
        assert out == ""
        assert err.count("\n") == 1
        assert str(sample) in err


@pytest.mark.real
def test_new_entries_are_visible(sample: Path, capsys: Capture) -> None:
    with writing(sample, "rocksdb", burst=1) as writer:
        for index in range(8, 14):
            writer.start()
            assert writer.wait() == index
            assert f"live {index}" in shown(capsys, "logs", sample, "--tail", "1")
