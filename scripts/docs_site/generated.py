"""Generates the lists of commands, settings, metrics and alerts as Markdown.

A line `<!-- generated: NAME -->` in a page is replaced by the list with this name in `_LISTS`.

The commands are not listed by one of Sphinx's extensions for argparse, because most commands have
the same options for the connection, and the page should show these only once.
"""

from __future__ import annotations

import argparse
import inspect
import re
from collections.abc import Callable, Iterator
from dataclasses import MISSING, Field, fields
from enum import Enum
from pathlib import Path

import yaml

from raftify import Config, RaftConfig, TlsConfig
from raftify.cli.main import make_parser
from raftify.cli.options import EPILOG, add_connection
from raftify.monitoring.prometheus import METRICS
from scripts.docs_site.docstrings import PAGE_PATH

_ROOT = Path(__file__).resolve().parents[2]
_MARKER = re.compile(r"(?m)^<!-- generated: (.+) -->$")
#: The names and the text of an item below "Attributes:" in a docstring.
_ATTRIBUTE = re.compile(r"(?m)^    (\w[\w, ]*): (.*(?:\n {8}.*)*)")
#: Matches code, too, so that an option in it stays as it is. Only a bare option has the group.
_OPTION = re.compile(r"`[^`]*`|(--\w[\w-]*)")
#: The settings of `Config` that are in the second list.
_RARE_SETTINGS = {
    "request_timeout", "disk_stall_timeout", "storage_reserve_bytes", "entry_cache_bytes",
    "compacted_log_size_threshold", "snapshot_keep_bytes", "max_snapshot_bytes", "learner_max_lag",
    "max_pending_requests", "max_send_queue_bytes", "max_message_bytes", "max_connections",
    "max_client_calls",
}  # fmt: skip
#: The settings of `Config` that are tables. Each of their settings has its own variable.
_TABLES: dict[str, type] = {"raft_config": RaftConfig, "tls": TlsConfig}
#: The start of the environment variables of each class.
_PREFIXES = {kind: f"RAFTIFY_{name.upper()}__" for name, kind in _TABLES.items()}
_PREFIXES[Config] = "RAFTIFY_"


def insert_lists(page: str) -> str:
    """Replace the markers in the text of a page."""
    return _MARKER.sub(lambda marker: "\n\n".join(_LISTS[marker[1]]()), page)


def _paragraph(text: str) -> str:
    """Convert a help text: options become code, and paths of pages become links."""
    text = " ".join(text.split())
    text = _OPTION.sub(lambda found: f"`{found[1]}`" if found[1] else found[0], text)
    text = re.sub(r"^- ", "`-` ", text)  # it would begin a list
    return PAGE_PATH.sub(r"[](../\1.md\2)", text)


def _definition(term: str, text: str) -> str:
    return f"{term}\n: {_paragraph(text)}"


def _table(heading: str, meanings: dict[str, str]) -> str:
    rows = [(heading, "Meaning"), ("---", "---")]
    rows += [(f"`{name}`", _paragraph(text)) for name, text in meanings.items()]
    return "\n".join(" | ".join(cell.replace("|", r"\|") for cell in row) for row in rows)


def _commands(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Describe the command of `parser`, or all its subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name in sorted(action.choices):
                yield from _commands(action.choices[name])
            return
    common = {"--help", "--json"}
    if parser.get_default("has_connection"):
        common.update(action.option_strings[0] for action in _connection_options())
    own = [action for action in parser._actions if common.isdisjoint(action.option_strings)]
    positional = [action for action in own if not action.option_strings]
    options = [action for action in own if action.option_strings]
    in_usage = positional + [option for option in options if option.required]
    yield f"### {parser.prog.partition(' ')[2]}"
    yield f"```text\n{' '.join([parser.prog, *map(_syntax, in_usage)])}\n```"
    yield from map(_paragraph, (parser.description or "").split("\n\n"))
    # The page itself explains ADDR and the usual exit codes.
    yield from _arguments([a for a in positional + options if a.metavar != "[ADDR]"])
    if parser.epilog and parser.epilog != EPILOG:
        yield f"```text\n{parser.epilog.strip()}\n```"


def _connection_options() -> list[argparse.Action]:
    """Return the common options, without `--timeout`, whose default depends on the command."""
    parser = argparse.ArgumentParser(add_help=False)
    add_connection(parser, timeout=0)
    return [action for action in parser._actions if action.dest != "timeout"]


def _arguments(actions: list[argparse.Action]) -> Iterator[str]:
    if actions:
        yield _table("Argument", {_syntax(a): (a.help or "") % vars(a) for a in actions})


def _syntax(action: argparse.Action) -> str:
    """Return an argument as a usage line has it, such as `--lost NAME...`."""
    if action.nargs == 0:
        return action.option_strings[0]
    value = str(action.metavar or action.dest.upper())
    if action.choices:
        value = "{" + ",".join(action.choices) + "}"
    if action.nargs in ("+", "*"):
        value += "..."
    if action.nargs in ("?", "*"):
        value = f"[{value}]"
    return " ".join([*action.option_strings[:1], value])


def _settings(kind: type[Config | RaftConfig | TlsConfig], *, rare: bool = False) -> Iterator[str]:
    """Describe the common or the rare fields of `kind`, each with its environment variable.

    Raises:
        ValueError: the docstring of `kind` does not have exactly its fields.
    """
    section = (inspect.getdoc(kind) or "").partition("Attributes:\n")[2].partition("\n\n")[0]
    items = [(names.split(", "), text) for names, text in _ATTRIBUTE.findall(section)]
    by_name = {field.name: field for field in fields(kind)}
    if wrong := by_name.keys() ^ {name for names, _ in items for name in names}:
        raise ValueError(f"the docstring and the fields of {kind.__name__} differ in {wrong}")
    for names, text in items:
        if (names[0] in _RARE_SETTINGS) != rare:
            continue
        term = ", ".join(f"`{name}`{_default(by_name[name])}" for name in names)
        definition = _definition(term, text[0].upper() + text[1:])
        if names[0] in _TABLES:
            yield definition
        else:
            variables = ", ".join(f"`{_PREFIXES[kind]}{name.upper()}`" for name in names)
            yield f"{definition}\n\n  In the environment: {variables}"


def _default(field: Field[object]) -> str:
    """Return the text after the name of a setting. Each float is a number of seconds."""
    value = field.default
    if value in (MISSING, None, "", ()):
        return ""
    if isinstance(value, Enum):
        return f" = {value.name}"
    if isinstance(value, bool):
        return f" = {str(value).lower()}"
    if isinstance(value, float):
        return f" = {value:g} s"
    if isinstance(value, int):
        for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20)):
            if value and value % size == 0:
                return f" = {value // size} {unit}"
        return f" = {value:,}"
    return f' = "{value}"'


def _metrics() -> Iterator[str]:
    yield _table("Metric", {f"raftify_{name}": text for name, text in METRICS.items()})


def _alerts() -> Iterator[str]:
    rules = (_ROOT / "deploy/monitoring/alerts.yml").read_text(encoding="utf-8")
    for group in yaml.safe_load(rules)["groups"]:
        for rule in group["rules"]:
            term = f"`{rule['alert']}` ({rule['labels']['severity']}, after {rule['for']})"
            yield _definition(term, "{summary}. {description}".format(**rule["annotations"]))


_LISTS: dict[str, Callable[[], Iterator[str]]] = {
    "commands": lambda: _commands(make_parser()),
    "connection options": lambda: _arguments(_connection_options()),
    "Config": lambda: _settings(Config),
    "rare settings": lambda: _settings(Config, rare=True),
    "RaftConfig": lambda: _settings(RaftConfig),
    "TlsConfig": lambda: _settings(TlsConfig),
    "metrics": _metrics,
    "alerts": _alerts,
}
