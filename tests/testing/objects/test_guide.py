"""The tests and the next release in docs/objects fit the service of services.md."""

from __future__ import annotations

import re
import subprocess
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raftify import State, Table
from raftify.concurrency.subprocesses import subprocess_environment
from raftify.objects.state.definition import definition_of
from raftify.objects.values.comparison import obstacles
from tests.support.pages import DOCS, SNIPPET
from tests.support.states import Site


def snippets(name: str) -> list[str]:
    return [code for _, code in SNIPPET.findall((DOCS / "objects" / name).read_text())]


def imports(name: str) -> str:
    """Return the imports that the text of a page names."""
    return "".join(
        f"{i}\n" for i in re.findall("`(from .*?)`", (DOCS / "objects" / name).read_text())
    )


def run(code: str) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile(code, "guide", "exec", dont_inherit=True), names)
    return names


def test_the_cluster_can_switch_to_the_next_release() -> None:
    first = snippets("services.md")[0]
    second = re.sub(r"class Guest.*\n.*\n", snippets("versions.md")[0], first)
    old, new = (definition_of(run(code)["Seats"]).shape for code in (first, second))
    assert new.name != old.name
    assert not obstacles(old.fields, new.fields)


def test_the_migration_converts_the_old_records() -> None:
    class Shop(State):
        prices: Table[str, float]
        drafts: Table[int, str]

    site = Site(Shop)
    site.edit(lambda shop: shop.prices.update(tea=1.5))
    site.install(run("\n".join(snippets("versions.md")))["Shop"])
    assert site.read(lambda shop: dict(shop.prices)) == {"tea": Decimal("1.5")}


@pytest.mark.real
@pytest.mark.long
def test_the_snippets_pass_as_a_test_module(tmp_path: Path) -> None:
    pytest.importorskip("httpx2")
    seats, application = snippets("services.md")
    (tmp_path / "seats.py").write_text(seats)
    (tmp_path / "web.py").write_text(imports("services.md") + application)
    (tmp_path / "test_seats.py").write_text(imports("testing.md") + snippets("testing.md")[0])
    command = [sys.executable, "-m", "pytest", "-p", "no:asyncio", "-W", "error::UserWarning"]
    subprocess.run(command, cwd=tmp_path, env=subprocess_environment(), check=True)
