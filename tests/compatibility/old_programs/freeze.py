"""Stores the pages, the examples and the documented names of a release in an archive.

    git archive --prefix=build/old/ COMMIT | tar -x
    python -m tests.compatibility.old_programs.freeze build/old ARCHIVE

The names come from the package and the API reference of that checkout. Each name of a stable module
is documented. A provisional name is documented if the code of a page for users has its words.
"""

from __future__ import annotations

import io
import json
import re
import sys
import tarfile
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

from tests.compatibility.old_programs.names import describe


def user_pages(checkout):
    pages = [checkout / "README.md", *checkout.glob("docs/**/*.md")]
    return [page for page in pages if page.parent.name != "internals"]


def documented_names(checkout):
    """Return the exports of each module, and their description."""
    sys.path.insert(0, str(checkout))
    reference = import_module("scripts.docs_site.api")
    assert Path(import_module("raftify").__file__).is_relative_to(checkout)
    page = (checkout / "docs/reference/api.md").read_text(encoding="utf-8")
    row = re.compile(r"(?m)^\| \[(raftify[\w.]*)\]\S+ \| (.*)")
    stable, provisional = (dict(row.findall(part)) for part in page.split("## Provisional names"))
    text = "".join(page.read_text(encoding="utf-8") for page in user_pages(checkout))
    code = re.findall(r"(?s)```python\n.*?```", text.replace(page, ""))
    shown = {*re.findall(r"\w+", "".join(code))}

    exports, unstable = {}, set()
    for module in stable | provisional:
        names = {*reference._public_names(import_module(module))}
        marked = (
            {*re.findall(r"`(\w+)`", provisional.get(module, ""))} if module in stable else names
        )
        exports[module] = sorted(names - (marked - shown))
        unstable |= {f"{module}.{name}" for name in marked}

    kept = {}
    for name, facts in describe(exports).items():  # each owner precedes its parts
        owner = facts["of"]
        if owner is not None and owner not in kept:
            continue
        if owner and name.endswith(")") and kept[owner].get("private constructor"):
            continue
        if owner in unstable:
            unstable.add(name)
            is_in_each_use = facts.get("required") or "position" in facts
            if not is_in_each_use and not {*re.findall(r"\w+", name[len(owner) :])} <= shown:
                continue
        if facts["kind"] == "class" and _has_private_constructor(reference, resolve_name(name)):
            facts["private constructor"] = True
        kept[name] = facts
    return {"exports": exports, "names": kept}


def _has_private_constructor(reference, cls):
    return not issubclass(cls, BaseException) and reference._hides_constructor(cls)


def freeze(checkout, archive):
    paths = [*user_pages(checkout), *checkout.glob("examples/**/*"), *checkout.glob("protos/*")]
    files = {
        path.relative_to(checkout).as_posix(): path.read_bytes()
        for path in paths
        if path.is_file() and "__pycache__" not in path.parts
    }
    files["names.json"] = json.dumps(documented_names(checkout), indent=1, sort_keys=True).encode()
    with tarfile.open(archive, "x:xz") as tar:
        for name, content in sorted(files.items()):
            member = tarfile.TarInfo(name)  # without a time and an owner, so the result repeats
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    freeze(*(Path(argument).resolve() for argument in sys.argv[1:]))
