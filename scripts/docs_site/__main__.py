"""Build the documentation site into build/site. Each warning fails the build."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

from scripts.docs_site.pages import Pages

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def main() -> int:
    work, site = ROOT / "build/site-source", ROOT / "build/site"
    for directory in (work, site):
        shutil.rmtree(directory, ignore_errors=True)
    if problems := Pages(ROOT, work / "docs").write():
        print(*problems, sep="\n", file=sys.stderr)
        return 1
    options = ["--fail-on-warning", "--quiet", f"--conf-dir={HERE}", f"--doctree-dir={work}/cache"]
    code = subprocess.call(
        [sys.executable, "-m", "sphinx", "--jobs=auto", *options, work / "docs", site], cwd=ROOT
    )
    print("docs: the build failed" if code else f"docs: open {site / 'index.html'}")
    return code


if __name__ == "__main__":
    sys.exit(main())
