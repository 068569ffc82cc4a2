"""Converts the Markdown of the repository to the input of Sphinx.

- The headings and links of docs/README.md are the navigation.
- A linked file or directory outside docs/ becomes a page below repository/.
- A module that docs/reference/api.md links to becomes a part of the API reference. The names in
  its table of tasks become links.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from pygments.lexers import find_lexer_class_for_filename

from scripts.docs_site.api import Reference, link_names

#: Matches code, too, so that text in it is not taken for a link. Only a link has the group.
_LINK = re.compile(r"(?ms:^ *```.*?^ *```)|`[^`\n]*`|\]\((?!\w+:)([^)#\s]+)")
#: The files on the page of a directory. A checkout can also contain data and private keys.
_LISTED = re.compile(r"(\.(json|md|proto|py|service|sh|toml|ya?ml)|Containerfile)$")
_IMAGES = {".gif", ".jpg", ".png", ".svg"}


class Pages:
    """Writes the pages of the repository `root` to the directory `output`."""

    def __init__(self, root: Path, output: Path) -> None:
        self._root, self._docs, self._output = root, root / "docs", output
        self._sources = sorted(self._docs.rglob("*.md"))
        self._api_page = self._docs / "reference/api.md"
        #: The pages of the modules that `_api_page` links to.
        self._modules: list[Path] = []
        self._listed = {self._docs / "README.md"}
        self._reference = Reference(output / "api")
        self._problems: list[str] = []

    def write(self) -> list[str]:
        """Return the broken links and the pages that the navigation lacks."""
        pages = set(self._sources)
        for source in self._sources:  # `_link` extends the list
            target = self._target(source)
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.suffix in _IMAGES:
                shutil.copy(source, target)
            else:
                target.write_text(self._convert(source), encoding="utf-8")
        return self._problems + [
            f"{page.relative_to(self._root)}: not in the navigation; link to it in docs/README.md"
            for page in sorted(pages - self._listed)
        ]

    def _target(self, source: Path) -> Path:
        if source.is_relative_to(self._docs):
            path = self._output / source.relative_to(self._docs)
        else:
            path = self._output / "repository" / source.relative_to(self._root)
        if source.is_dir():
            return path / "index.md"
        if path.name == "README.md":
            return path.with_name("index.md")
        return path if path.suffix in {".md", *_IMAGES} else path.with_name(f"{path.name}.md")

    def _convert(self, source: Path) -> str:
        title = f"---\norphan: true\nno-search: true\n---\n# `{source.relative_to(self._root)}`\n\n"
        if source.is_dir():
            paths = [p for p in source.glob("[!.]*") if p.is_dir() or _LISTED.search(p.name)]
            names = sorted({path.name for path in paths} - {"__pycache__"})
            return title + self._relink(source, "".join(f"- [`{n}`]({n})\n" for n in names))
        text = source.read_text(encoding="utf-8")
        if source.suffix != ".md":
            lexer = find_lexer_class_for_filename(source.name)
            return f"{title}``````{lexer.aliases[0] if lexer else 'text'}\n{text}\n``````\n"
        if not source.is_relative_to(self._docs):
            return "---\norphan: true\n---\n" + self._relink(source, text)
        text = link_names(text) if source == self._api_page else text
        return self._relink(source, text) + self._navigation(source, text)

    def _relink(self, source: Path, text: str) -> str:
        return _LINK.sub(lambda m: f"]({self._link(source, m[1])}" if m[1] else m[0], text)

    def _link(self, source: Path, link: str) -> str:
        """Return the link for the site, and add its target to the site."""
        path = _resolve(source, link)
        if not (path.exists() and path.is_relative_to(self._root)):
            self._problems.append(f"{source.relative_to(self._root)}: broken link to {link}")
            return link
        if source == self._api_page and path.suffix == ".py":
            target = self._reference.add(_module_name(path))
            if target not in self._modules:
                self._modules.append(target)
        else:
            target = self._target(path)
            if path not in self._sources:
                self._sources.append(path)
        return os.path.relpath(target, self._target(source).parent)

    def _navigation(self, source: Path, text: str) -> str:
        if source == self._api_page:
            return self._toctree("", self._modules)
        if source == self._docs / "README.md":
            sections = re.findall(r"(?ms)^## (.*?)$(.*?)(?=^## |\Z)", text)
            return "".join(self._section(source, name, body) for name, body in sections)
        return ""

    def _section(self, source: Path, caption: str, text: str) -> str:
        linked = dict.fromkeys(_resolve(source, link) for link in _LINK.findall(text) if link)
        pages = [page for page in linked if page.suffix == ".md" and page not in self._listed]
        self._listed.update(pages)
        return self._toctree(caption, map(self._target, pages))

    def _toctree(self, caption: str, pages: Iterable[Path]) -> str:
        options = ":hidden:\n" + (f":caption: {caption}\n" if caption else "")
        entries = "".join(f"/{page.relative_to(self._output)}\n" for page in pages)
        return f"\n```{{toctree}}\n{options}\n{entries}```\n"


def _resolve(source: Path, link: str) -> Path:
    path = ((source if source.is_dir() else source.parent) / link).resolve()
    return path / "README.md" if (path / "README.md").exists() else path


def _module_name(path: Path) -> str:
    packages = [folder.name for folder in path.parents if (folder / "__init__.py").exists()]
    return ".".join([*reversed(packages), path.stem]).removesuffix(".__init__")
