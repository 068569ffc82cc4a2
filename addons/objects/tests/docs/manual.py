"""The files of the add-on's manual."""

from __future__ import annotations

from examples.support.children import TOP

ADDON = TOP / "addons/objects"
DOCS = ADDON / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
#: The parts of the tutorial continue each other, in the order of their names.
TUTORIAL = [page for page in PAGES if page.parent == DOCS / "tutorial"]
