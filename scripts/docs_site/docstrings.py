"""Converts docstrings to the input of Sphinx's extension napoleon, and finds those that it garbles.

A docstring is written for `help` and for the reader of the source. Napoleon reads some of its forms
differently, and gives no warning.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from importlib import import_module
from pathlib import Path

from raftify.state_machine import AbstractStateMachine, hooks

#: The start of an indented block after a paragraph.
_CODE_BLOCK = re.compile(r"(?m)^(\S.*\n\n)(?=    )")
#: The files of a folder, each with its subject in a second column. They need not be indented.
_FILE_LIST = re.compile(r"(?m)(?:^\w+(?:\.py|/)  +\S.*\n+)+")
#: The items of a section, with their further lines.
_ITEMS = re.compile(r"(?m)^(?:Args|Attributes|Raises):\n((?: .*\n?)*)")
_ITEM = re.compile(r"    \*{0,2}[\w.]+(, \*{0,2}[\w.]+)*: \S")
#: The path of a page of the manual, also in backticks. The groups are its name and an anchor.
PAGE_PATH = re.compile(r"`?\bdocs/([\w/-]+)\.md(#[\w-]+)?`?")
#: The kinds of objects whose docstring can begin with a type and a colon.
_VALUES = ("attribute", "data", "property")


def convert(kind: str, name: str, text: str) -> str:
    """Return the docstring `text` for napoleon. `kind` is autodoc's, such as "method"."""
    if kind == "class" and name.endswith(".AbstractStateMachine"):
        text = f"{text.rstrip()}\n{_attributes_of_hooks()}\n"
    if kind == "data":
        text = _comment_of(name) or text
    if kind in _VALUES and text.startswith("Alias for field number"):  # of a NamedTuple
        return ""
    if kind in _VALUES and ":" in text.partition("\n")[0]:
        text = f": {text}"  # napoleon would show the words before the first colon as the type
    text = text.replace("\nExample:\n", "\nExample:\n\n")
    text = text.replace("`~`", "``~``")  # a link omits this character
    text = PAGE_PATH.sub(lambda path: f":doc:`/{path[1]}`", text)
    text = _FILE_LIST.sub(lambda files: textwrap.indent(files[0], "    "), text)
    return _CODE_BLOCK.sub(r"\1.. code-block:: default\n\n", text)


def invalid_items(text: str) -> list[str]:
    """Return the lines of "Args", "Attributes" and "Raises" that napoleon would garble.

    Napoleon begins an item at each line without further indentation. So all names of an item and
    their colon must be on one line.
    """
    lines = [line for items in _ITEMS.findall(text) for line in items.splitlines()]
    return [line.strip() for line in lines if not (line.startswith(" " * 5) or _ITEM.match(line))]


def _attributes_of_hooks() -> str:
    """Return the items that continue "Attributes", the last section of `AbstractStateMachine`.

    Autodoc shows the methods that the class inherits, but not the docstrings of its base classes.
    """
    bases = [each for each in AbstractStateMachine.__bases__ if each.__module__ == hooks.__name__]
    texts = [inspect.getdoc(base) or "" for base in bases]
    return "\n".join(items for text in texts for items in _ITEMS.findall(text))


def _comment_of(name: str) -> str:
    """Return the `#:` comment of a constant, from any file beside the module that exports it.

    Autodoc searches only that module, and otherwise shows the docstring of `int` or `tuple`.
    """
    module, _, constant = name.rpartition(".")
    for path in sorted(Path(str(import_module(module).__file__)).parent.glob("*.py")):
        if found := re.search(rf"(?m)((?:^#: .*\n)+){constant}\b", path.read_text("utf-8")):
            return found[1].replace("#: ", "")
    return ""
