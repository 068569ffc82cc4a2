"""Describes the names of the imported raftify, and compares two descriptions.

A description maps each name to the facts that a program can depend on:

    "raftify.Raft.propose": {"kind": "async method"}
    "raftify.Raft.propose(timeout)": {"kind": "keyword-only", "of": "raftify.Raft.propose"}
    "raftify-cli serve --address": {"kind": "option with a value", "required": True, "of": ...}

A setting is a parameter and an attribute of its class. Types and default values are not described.
"""

from __future__ import annotations

import argparse
import inspect
import re
from contextlib import suppress
from enum import Enum
from importlib import import_module

Parameter = inspect.Parameter
#: A program calls these methods through the syntax of Python.
PROTOCOLS = {
    "__aenter__", "__aiter__", "__anext__", "__await__", "__call__", "__contains__", "__enter__",
    "__getitem__", "__iter__", "__len__", "__next__",
}  # fmt: skip


def describe(exports):
    """Describe `raftify-cli`, and the names that `exports` lists for each module."""
    found = dict(describe_command(import_module("raftify.cli.main").make_parser()))
    for module, names in exports.items():
        # A missing name is left out, so that the comparison reports it.
        for name in names:
            with suppress(ImportError, AttributeError):
                value = getattr(import_module(module), name)
                found.update(describe_object(f"{module}.{name}", value))
    return found


def describe_object(name, value, owner=None):
    if inspect.isclass(value):
        yield name, {"kind": "class", "of": owner}
        yield from _class_parts(name, value)
    elif inspect.isroutine(value):
        yield from _function(name, value, "function", owner)
    else:
        yield name, {"kind": "value", "of": owner}


def _function(name, function, kind, owner):
    is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))
    yield name, {"kind": f"async {kind}" if is_async else kind, "of": owner}
    yield from _parameters(name, function, skip=kind == "method")


def _parameters(name, function, skip=0):
    try:
        parameters = [*inspect.signature(function).parameters.values()][skip:]
    except ValueError:  # the constructor of a built-in class
        return
    for position, parameter in enumerate(parameters, 1):
        facts = {"kind": parameter.kind.description, "of": name}
        # A caller cannot use the names of these parameters.
        label = {
            Parameter.POSITIONAL_ONLY: position,
            Parameter.VAR_POSITIONAL: "*",
            Parameter.VAR_KEYWORD: "**",
        }.get(parameter.kind, parameter.name)
        if parameter.kind <= Parameter.VAR_POSITIONAL:
            facts["position"] = position
        if parameter.default is Parameter.empty and label not in ("*", "**"):
            facts["required"] = True
        yield f"{name}({label})", facts


def _class_parts(name, cls):
    if not issubclass(cls, Enum):
        yield from _parameters(name, cls)
    if issubclass(cls, BaseException):  # `except` depends on the base classes
        for base in cls.__mro__[1:-1]:
            if not base.__name__.startswith("_"):
                yield f"{name} as {base.__name__}", {"kind": "base class", "of": name}
    for member in sorted(_members(cls)):
        path, static = f"{name}.{member}", inspect.getattr_static(cls, member, None)
        if member in PROTOCOLS:
            yield path, {"kind": "protocol", "of": name}
        elif isinstance(static, classmethod | staticmethod):
            yield from _function(path, getattr(cls, member), "class method", name)
        elif inspect.isfunction(static):
            yield from _function(path, static, "method", name)
        else:
            yield path, {"kind": "attribute", "of": name}
    for member in getattr(cls, "__abstractmethods__", ()):
        yield f"{name}.{member} in a subclass", {"kind": "abstract", "required": True, "of": name}


def _members(cls):
    """Return the public members, without those of base classes from other packages.

    The tests of a conformance suite are left out, because a program does not call them.
    """
    names, package = set(), cls.__module__.partition(".")[0]
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] == package:
            names |= {*vars(base), *inspect.get_annotations(base)}
            with suppress(KeyError, OSError, TypeError):  # no constructor, or a generated one
                source = inspect.getsource(vars(base)["__init__"])
                names |= {*re.findall(r"\bself\.(\w+)(?::[^=\n]+)? = ", source)}
    return {name for name in names if not name.startswith(("_", "test_")) or name in PROTOCOLS}


def describe_command(parser, owner=None):
    command, position = parser.prog, 0
    yield command, {"kind": "command", "of": owner}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for inner in action.choices.values():
                yield from describe_command(inner, command)
            continue
        if action.option_strings:
            labels, kind = action.option_strings, "option with a value"
            kind = "flag" if action.nargs == 0 else kind
        else:
            position += 1
            labels, kind = [f"ARGUMENT{position}"], "argument"
            kind = "list of arguments" if action.nargs in ("*", "+") else kind
        for name in (f"{command} {label}" for label in labels):
            yield name, {"kind": kind, "required": action.required, "of": command}
            for choice in action.choices or ():
                yield f"{name}={choice}", {"kind": "choice", "of": name}


def differences(old, new):
    """Return a line for each change from `old` to `new` that can break a program.

    The parts of a removed name get no lines of their own.
    """
    found = set()
    for name, before in old.items():
        if name in new:
            found |= {
                f"{name}: {fact} was {before.get(fact)}, is {new[name].get(fact)}"
                for fact in ("kind", "position")
                if before.get(fact) != new[name].get(fact)
            }
        elif before["kind"] != "abstract" and (before["of"] is None or before["of"] in new):
            found.add(f"{name}: removed")
    for name, after in new.items():
        if after.get("required") and not old.get(name, {}).get("required"):
            owner = old.get(after["of"])
            is_parameter = name.endswith(")")
            if owner and not (is_parameter and owner.get("private constructor")):
                found.add(f"{name}: now required")
    return found
