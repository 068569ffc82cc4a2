"""Print the lowest allowed version of each package that users install, as requirements for pip."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

_FOR_CONTRIBUTORS = ("bench", "dev", "docs", "fuzz")


def main() -> None:
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    groups = [project["dependencies"], *(extras[e] for e in extras if e not in _FOR_CONTRIBUTORS)]
    lowest: dict[str, Version] = {}
    for needed in (Requirement(text) for group in groups for text in group):
        if needed.marker is None or needed.marker.evaluate():
            (bound,) = (Version(part.version) for part in needed.specifier if part.operator == ">=")
            lowest[needed.name] = max(bound, lowest.get(needed.name, bound))
    for name, version in lowest.items():
        print(f"{name}=={version}")


if __name__ == "__main__":
    main()
