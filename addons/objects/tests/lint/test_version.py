"""The add-on uses private names of the framework, so both have one version."""

from __future__ import annotations

import tomllib

from examples.support.children import TOP
from raftify.version import VERSION


def test_the_add_on_has_and_requires_exactly_the_version_of_the_framework() -> None:
    framework, addon = (
        tomllib.loads((TOP / folder / "pyproject.toml").read_text())["project"]
        for folder in (".", "addons/objects")
    )
    assert framework["version"] == addon["version"] == VERSION
    assert f"{framework['name']}=={VERSION}" in addon["dependencies"]
