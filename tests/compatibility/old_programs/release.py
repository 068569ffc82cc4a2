"""The pages, the examples and the documented names of 0.4.0.

`freeze.py` has made the archive from commit 8635ec50. It has the README, the pages for users,
`examples/`, `protos/` and `names.json`. So the tests need no history of git. The archive never
changes: a deliberate difference belongs in `allowed.py`.
"""

from __future__ import annotations

import json
import re
import shutil
import tarfile
from pathlib import Path

from tests.compatibility.archives import RELEASES, unpack

VERSION = "0.4.0"
ARCHIVE = RELEASES / "programs" / f"programs-{VERSION}.tar.xz"
SHA256 = "deb6ec194bfaf52057c2c450e7f620cde7fac4617ce0d934aee2ac65b3c2acd5"
#: The READMEs give their commands in `sh` blocks, and their outputs in prose. These pages have
#: both in a form that `Reader` checks. They also change only through `allowed.py`.
RUNS = Path(__file__).with_name("runs")

with tarfile.open(ARCHIVE) as _tar:
    #: The content of each file in the archive.
    FILES = {member.name: _tar.extractfile(member).read() for member in _tar}


def documented_names():
    """Return the exports of each module, and their description."""
    stored = json.loads(FILES["names.json"])
    return stored["exports"], stored["names"]


def write_checkout(folder, edits):
    """Write the files of the release and `runs/` to `folder`, with `edits`."""
    unpack(f"programs/programs-{VERSION}", folder)
    shutil.copytree(RUNS, folder / "runs")
    for edit in edits:
        path = folder / edit.file
        path.write_text(edit.apply(path.read_text(encoding="utf-8")), encoding="utf-8")
    # These pages name the place of each Python block of the README.
    readme = (folder / "README.md").read_text(encoding="utf-8")
    blocks = re.findall(r"(?ms)^```python\n.*?^```$", readme)
    for page in folder.glob("runs/readme*.md"):
        text = page.read_text(encoding="utf-8")
        text = re.sub(r"<!-- block (\d) of README.md -->", lambda at: blocks[int(at[1]) - 1], text)
        page.write_text(text, encoding="utf-8")
