"""Settings of Sphinx, and its hooks for diagrams, docstrings, commands and the search."""

from __future__ import annotations

import base64
import html
import re
from typing import Any

import mermaidx
from sphinx.util.logging import getLogger

import raftify
from scripts.docs_site import docstrings, search, sessions

project = "raftify"
html_title = f"raftify {raftify.__version__}"
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
]
html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_js_files = ["search.js", "tables.js"]
html_copy_source = False
html_show_copyright = False
smartquotes = False  # it would turn --option into a dash
myst_heading_anchors = 6
myst_enable_extensions = ["alert"]
copybutton_exclude = ", ".join(f".{name}" for name in sessions.NOT_COPIED)
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]

default_role = "py:obj"
add_module_names = False
autodoc_preserve_defaults = True
autosummary_generate = False
maximum_signature_line_length = 80
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"
napoleon_numpy_docstring = False  # its pass would undo a correction of `docstrings.convert`
napoleon_custom_sections = [("Attributes", "params_style")]

_DIAGRAM = re.compile(r"(?ms)^```mermaid\n(.*?)^```$")


def _diagram(block: re.Match[str]) -> str:
    title = "".join(re.findall(r"accTitle: (.*)", block[1]))
    svg = mermaidx.render(block[1]).svg()
    width = re.findall(r'viewBox="\S+ \S+ (\d+)', svg)[0]
    source = "data:image/svg+xml;base64," + base64.b64encode(svg.encode()).decode()
    image = f'<img alt="{html.escape(title)}" width="{width}" src="{source}">'
    # Warnings keep the line numbers of the page.
    return f'<div class="diagram">{image}</div>' + "\n" * block[0].count("\n")


def _draw_diagrams(_app: object, _page: str, source: list[str]) -> None:
    source[0] = _DIAGRAM.sub(_diagram, source[0])


def _convert_docstring(_app: object, kind: str, name: str, *event: Any) -> None:
    lines = event[-1]
    text = "\n".join(lines)
    for line in docstrings.invalid_items(text):
        getLogger(__name__).warning("%s: an item must begin with 'names: ', not %r", name, line)
    lines[:] = docstrings.convert(kind, name, text).split("\n")


def _repair_signature(*event: Any) -> tuple[str | None, ...]:
    """Sphinx formats only valid Python, but writes ~P for a ParamSpec and <...> for an object."""
    return tuple(
        text and re.sub(r"<[^<>]*>", "...", re.sub(r"(~typing\.)?~(?=[A-Z_])", "", text))
        for text in event[-2:]
    )


def _check_copies(_app: object, page: str, _template: str, context: Any, _tree: object) -> None:
    """Fail the build if the button of a block would copy anything but the commands of the block."""
    context["body"] = sessions.omit_line_ends(context.get("body", ""))
    for commands, copied in sessions.copied_texts(context["body"]):
        if copied != commands:
            getLogger(__name__).warning("%s: the site copies %r as %r", page, commands, copied)


def setup(app: Any) -> None:
    search.setup(app)
    app.add_lexer("console", sessions.SessionLexer)
    app.connect("html-page-context", _check_copies)
    app.connect("source-read", _draw_diagrams)
    app.connect("autodoc-process-signature", _repair_signature)
    app.connect("autodoc-process-docstring", _convert_docstring, priority=400)  # before napoleon
