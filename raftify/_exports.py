"""Imports the public names of a package on their first use."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from pkgutil import resolve_name
from typing import Any


def import_lazily(namespace: dict[str, Any], places: Mapping[str, str], name: str) -> object:
    """Import `name`, store it in `namespace`, and return it. A package's `__getattr__` calls this.

    Args:
        namespace: the globals of the package.
        places: for each name, "module:attribute". The module is relative to the package.

    Raises:
        AttributeError: `places` does not have `name`.
    """
    package = namespace["__name__"]
    if name not in places:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    # Import each package before its modules. Otherwise two threads could take the locks of these
    # imports in opposite orders.
    module = package
    for part in places[name].partition(":")[0].split("."):
        module = import_module(f"{module}.{part}").__name__
    namespace[name] = resolve_name(f"{package}.{places[name]}")
    return namespace[name]
