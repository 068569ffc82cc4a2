"""Adds the commands, options, settings and environment variables to the index of the search.

Sphinx indexes only the names of the API. The others are items in the lists of two pages.
`static/search.js` puts the name that the reader has typed first.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from docutils import nodes

#: The tables of a TOML file, by the heading of their settings.
_TABLES = {"RaftConfig": "raft_config.", "TlsConfig": "tls."}
#: The kind of an object, its name, and the element that describes it.
_Entry = tuple[str, str, Any]


def _commands(page: Any) -> Iterator[_Entry]:
    (commands,) = (each for each in page.findall(nodes.section) if each[0].astext() == "Commands")
    for section in commands.findall(nodes.section):
        command = "raftify-cli"
        if section is not commands:
            command += f" {section[0].astext()}"
            yield "command", command, section
        lists = (child for child in section if isinstance(child, nodes.bullet_list))
        for item in (item for each in lists for item in each):
            if option := re.match(r"--[\w-]+", item.astext()):
                yield "option", f"{command} {option[0]}", item


def _settings(page: Any) -> Iterator[_Entry]:
    for code in page.findall(nodes.literal):
        name = code.astext()
        if isinstance(code.parent, nodes.strong):
            item = code.parent.parent.parent
            setting = _TABLES.get(item.parent.parent[0].astext(), "") + name
            yield "setting", setting, item
            if f"{name}." not in _TABLES.values():
                yield "variable", f"RAFTIFY_{setting.upper().replace('.', '__')}", item
        elif re.fullmatch(r"RAFTIFY_\w+", name) and isinstance(code.parent.parent, nodes.entry):
            yield "variable", name, code


def _index(app: Any, page: Any) -> None:
    find = {"reference/cli": _commands, "reference/configuration": _settings}.get(app.env.docname)
    # The last mention remains, because the list of all settings follows the table of variables.
    found = {(kind, name): target for kind, name, target in find(page)} if find else {}
    for (kind, name), target in found.items():
        # A second id would become an empty element, which the page cannot highlight.
        target["ids"] = target["ids"] or [re.sub(r"[ -]+", "-", f"{kind} {name}")]
        app.env.domains["std"].note_object(f"raftify-{kind}", name, target["ids"][0])


def setup(app: Any) -> None:
    for kind in ("command", "option", "setting", "variable"):
        app.add_crossref_type(f"raftify-{kind}", f"raftify-{kind}", objname=kind)
    app.connect("doctree-read", _index)
