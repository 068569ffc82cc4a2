"""Compile modules with mypyc: python scripts/compile_modules.py DIRECTORY.

The sources are copied to DIRECTORY and compiled there, so the package in a checkout never contains
an extension module. If DIRECTORY is up to date, this script does nothing. It does not import
raftify, because the environment that builds a wheel has no runtime dependencies.
"""

from __future__ import annotations

import ast
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

#: The compiled modules. Read decision 26 before you add one.
INCLUDE = (
    "raftify/core/*.py",
    "raftify/node/proposals.py",
    "raftify/wire/codec.py",
    "raftify/wire/framing.py",
)
EXCLUDE = (
    "raftify/core/__init__.py",
    # `Config.load` reads the annotations, and invalid types must raise ConfigError.
    "raftify/core/config.py",
    "raftify/core/conf_types.py",
    # Mostly dataclasses, which do not become faster. Frozen ones could not be copied or pickled.
    "raftify/core/ready.py",
    "raftify/core/status.py",
    # Users and the simulation derive classes from RawNode and Storage.
    "raftify/core/raw_node.py",
    "raftify/core/storage.py",
)

#: `make lint` checks the types of the imported modules. All code goes into one shared library
#: inside the package, so calls between compiled modules are C calls.
_SETUP = """\
from mypyc.build import mypycify
from setuptools import setup

options = ["--config-file=", "--follow-imports=silent"]
modules = mypycify(options + {files!r}, group_name="raftify.native", debug_level="0")
setup(name="raftify", packages=[], ext_modules=modules)
"""


def compiled_files() -> list[str]:
    """Return the sources of the compiled modules, relative to the project."""
    found = {path.relative_to(ROOT).as_posix() for glob in INCLUDE for path in ROOT.glob(glob)}
    return sorted(found.difference(EXCLUDE))


def _imported_files(name: str) -> Iterator[str]:
    """Yield the files of raftify that the file `name` imports."""
    modules: list[str] = []
    for node in ast.walk(ast.parse((ROOT / name).read_bytes())):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    for module in modules:
        for ending in (".py", ".pyi", "/__init__.py"):
            file = module.replace(".", "/") + ending
            if module.startswith("raftify.") and (ROOT / file).is_file():
                yield file


def source_files() -> list[str]:
    """Return the compiled files and their imports, whose constants and types mypyc also uses."""
    found: set[str] = set()
    new = set(compiled_files())
    while new:
        found |= new
        new = {file for name in new for file in _imported_files(name)} - found
    return sorted(found)


def build(directory: Path) -> None:
    """Create the extension modules in `directory`, unless they are up to date."""
    sources = source_files()
    contents = {directory / name: (ROOT / name).read_bytes() for name in sources}
    contents[directory / "setup.py"] = _SETUP.format(files=compiled_files()).encode()
    # `raftify.compiled` reads this file. It is written last, so it also marks a complete build.
    manifest = directory / f"sources{EXTENSION_SUFFIXES[0]}.txt"
    if manifest.exists() and all(p.exists() and p.read_bytes() == c for p, c in contents.items()):
        return
    if directory.exists():
        if not (directory / ".mypyc").exists():
            sys.exit(f"compile: {directory} was not created by this script: use a new directory")
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    (directory / ".mypyc").touch()
    for path, content in contents.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    for package in directory.glob("raftify/**/"):
        (package / "__init__.py").touch()
    print(f"compile: building {len(compiled_files())} modules in {directory}", flush=True)
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    if subprocess.run(command, cwd=directory, check=False).returncode:
        sys.exit("compile: failed. It needs correct types, a C compiler and the Python headers")
    manifest.write_text("\n".join(sources))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    build(Path(sys.argv[1]))
