"""The public names of a package: imports them on first use, and hides their private modules."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, get_type_hints

#: A class that reports one of these modules keeps it, also if another one exports it.
_public_modules = {"raftify.errors", "raftify.state_machine"}


def report_as_public(module: str, values: Iterable[object]) -> None:
    """Let the classes among `values` report `module`, which exports them, as trio's classes do.

    Users import a class from the module that its `repr` shows, and pickle stores that module. A
    private one can move in the next release. The price is that `inspect.getsource` does not find
    such a class.
    """
    _public_modules.add(module)
    for value in values:
        if isinstance(value, type) and value.__module__ not in _public_modules:
            # A later `get_type_hints` would look for the names of the hints in the new module.
            hints = vars(value).get("__annotations__", {})
            try:
                resolved = get_type_hints(value, include_extras=True) if hints else {}
            except NameError:
                continue  # another thread is still importing its module
            hints.update({name: resolved[name] for name in hints})
            # pydantic reads the hints of a dataclass from its fields.
            for field in vars(value).get("__dataclass_fields__", {}).values():
                field.type = hints.get(field.name, field.type)
            value.__module__ = module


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
    # A program also gets objects of classes that it never imports, such as a `Membership`.
    for place in places.values():
        path, _, attribute = place.partition(":")
        report_as_public(package, [getattr(sys.modules.get(f"{package}.{path}"), attribute, None)])
    return namespace[name]
