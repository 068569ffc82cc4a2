"""Runs the snippets of a page in one namespace, while `Reader` runs commands between them.

Each line of the input is a JSON list: the name of the page, the line in it, and the code. After
each snippet, the program prints a line with its first argument. An exception ends the program.
"""

from __future__ import annotations

import json
import sys
from types import ModuleType


def run(end_mark: str) -> None:
    module = sys.modules["__main__"] = ModuleType("__main__")
    for request in sys.stdin:
        page, line, text = json.loads(request)
        source = "\n" * (line - 1) + text
        exec(compile(source, page, "exec", dont_inherit=True), vars(module))
        print(end_mark, flush=True)  # noqa: T201 - the reader waits for it


if __name__ == "__main__":
    run(sys.argv[1])
