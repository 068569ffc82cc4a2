"""Reads public_names.txt, the list of the add-on's public names."""

from __future__ import annotations

from pathlib import Path

from tests.lint.public_names import parse

#: The names that each public module exports.
PUBLIC = parse(Path(__file__).with_suffix(".txt").read_text())
