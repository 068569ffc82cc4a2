"""The file sizes in `raftify-cli describe metadata`."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftify.cli.describe import read_metadata
from raftify.storage import LogReader
from tests.cli.log_directories import create_sample_log


@pytest.mark.parametrize("has_blocks", [True, False], ids=["posix", "windows"])
def test_the_sparse_file_of_a_small_log_has_a_small_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_blocks: bool
) -> None:
    def stat_without_blocks(path: Path, **options: Any) -> SimpleNamespace:
        status = os.stat(path, **options)  # noqa: PTH116 - this replaces Path.stat
        return SimpleNamespace(st_mode=status.st_mode, st_size=status.st_size)

    create_sample_log(tmp_path)
    with LogReader.open(tmp_path) as reader, monkeypatch.context() as patches:
        if os.name == "posix":
            os.truncate(tmp_path / "log.mdb", 1 << 30)  # as LMDB does on Windows
        if not has_blocks:
            patches.setattr(Path, "stat", stat_without_blocks)
        sizes: Any = read_metadata(reader)["files"]
    assert 0 < sizes["log.mdb"] < 1 << 20
