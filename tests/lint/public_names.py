"""Reads public_names.txt, the list of all public names.

Each paragraph of the file has the name of a module, and then its names. The stable names come
first. The provisional names follow after the line PROVISIONAL. There, `RaftServiceClient.stream` is
a provisional method of a stable class.
"""

from __future__ import annotations

from pathlib import Path


def _parse(text: str) -> dict[str, set[str]]:
    return {module: set(names) for module, *names in map(str.split, text.split("\n\n"))}


_TEXT = Path(__file__).with_suffix(".txt").read_text()
STABLE, PROVISIONAL = map(_parse, _TEXT.split("\n\nPROVISIONAL\n\n"))
#: The names that each public module exports.
PUBLIC = {
    module: {
        name
        for name in STABLE.get(module, set()) | PROVISIONAL.get(module, set())
        if "." not in name
    }
    for module in STABLE | PROVISIONAL
}
