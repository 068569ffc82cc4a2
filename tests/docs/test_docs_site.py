"""The input of Sphinx has the navigation and all linked files. `make docs` checks the rest."""

from __future__ import annotations

from pathlib import Path

from scripts.docs_site.pages import Pages


def convert(root: Path, files: dict[str, str]) -> list[str]:
    for name, text in files.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)
    return Pages(root, root / "out").write()


def test_broken_links_and_unlisted_pages_are_reported(tmp_path: Path) -> None:
    files = {
        "docs/README.md": "## Guides\n[a](a.md)",
        "docs/a.md": "[b](b.md) [`gone`](../gone.py) `code[0](x)`",
        "docs/b.md": "",
    }
    assert convert(tmp_path, files) == [
        "docs/a.md: broken link to ../gone.py",
        "docs/b.md: not in the navigation; link to it in docs/README.md",
    ]


def test_linked_files_outside_docs_become_pages(tmp_path: Path) -> None:
    files = {"docs/README.md": "[files](../deploy)", "deploy/a.yaml": "replicas: 3"}
    assert convert(tmp_path, files | {"deploy/key.pem": "secret"}) == []
    assert not list((tmp_path / "out").rglob("key.*"))
    assert (tmp_path / "out/index.md").read_text() == "[files](repository/deploy/index.md)"
    assert "replicas: 3" in (tmp_path / "out/repository/deploy/a.yaml.md").read_text()
