"""What another program can do to the files of a running node."""

from __future__ import annotations

import os
import shutil
from pathlib import Path


def delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def replace_by_copy(path: Path) -> None:
    """Replace a file by a copy, as `rsync` does."""
    Path(shutil.copy(path, path.with_name("copy"))).replace(path)


def truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size - 1)
