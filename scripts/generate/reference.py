"""Write the generated parts of the manual: python -m scripts.generate.reference.

The text between `<!-- generated: NAME -->` and `<!-- end -->` in a page is replaced by the part
with this name in `_PARTS`. It is plain Markdown, so a checkout and the site show the same text.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from dataclasses import MISSING, Field, fields
from enum import Enum
from pathlib import Path

import yaml

import raftify
from raftify import Config, RaftConfig, TlsConfig
from raftify.cli.main import make_parser
from raftify.cli.options import EPILOG, add_command, add_connection
from raftify.monitoring.prometheus import METRICS
from scripts.docs_site.docstrings import PAGE_PATH

_ROOT = Path(__file__).resolve().parents[2]
_WIDTH = 100
_GENERATED = re.compile(r"(?ms)^<!-- generated: ([^\n]+) -->\n((?:(?!<!--).)*)(<!-- end -->)?")
#: The names and the text of an item below "Attributes:" in a docstring.
_ATTRIBUTE = re.compile(r"(?m)^    (\w[\w, ]*): (.*(?:\n {8}.*)*)")
#: Options, variables and URLs. It matches code, too, which stays as it is and has no group.
_BARE_CODE = re.compile(r"`[^`]*`|(--\w[\w-]*|\$?RAFTIFY_[\w*=]+|https://[\w{}/]+)")
#: The settings of `Config` that are in the second list.
_RARE_SETTINGS = {
    "request_timeout", "disk_stall_timeout", "storage_reserve_bytes", "entry_cache_bytes",
    "compacted_log_size_threshold", "snapshot_keep_bytes", "max_snapshot_bytes", "learner_max_lag",
    "max_pending_requests", "max_send_queue_bytes", "max_message_bytes", "max_connections",
    "max_client_calls",
}  # fmt: skip
#: The classes and the methods whose signatures the overview of the API shows.
_MAIN_CALLS = {
    "AbstractStateMachine": "apply query snapshot restore encode decode",
    "Raft": "open bootstrap request_id join_cluster run ready quit propose propose_many read query",
    "RaftServiceClient": "__init__ propose propose_many query get_peers close",
    "LmdbStorage": "create",
    "KeyValueStorage": "create",
    "MemStorage": "create",
}


def pages() -> dict[Path, str]:
    """Return the current text of each page that has a generated part."""
    texts = {path: path.read_text(encoding="utf-8") for path in _ROOT.glob("docs/*/*.md")}
    return {path: fill(text) for path, text in texts.items() if _GENERATED.search(text)}


def fill(page: str) -> str:
    """Renew the generated parts in the text of a page.

    Raises:
        ValueError: a part has no end, so the text after it would be lost.
    """

    def part(found: re.Match[str]) -> str:
        if not found[3]:
            raise ValueError(f"the generated part {found[1]!r} lacks <!-- end -->")
        return "\n\n".join([f"<!-- generated: {found[1]} -->", *_PARTS[found[1]](), found[3]])

    return _GENERATED.sub(part, page)


# -- Markdown --------------------------------------------------------------------------------


def _markdown(text: str) -> str:
    """Convert a help text: options and variables become code, and paths of pages become links."""
    text = " ".join(text.split())
    text = _BARE_CODE.sub(lambda found: f"`{found[1]}`" if found[1] else found[0], text)
    return PAGE_PATH.sub(_link, re.sub(r"^- ", "`-` ", text))


def _link(path: re.Match[str]) -> str:
    page = (_ROOT / f"docs/{path[1]}.md").read_text(encoding="utf-8")
    return f"[{page.splitlines()[0].removeprefix('# ')}](../{path[1]}.md{path[2] or ''})"


def _wrap(text: str, first: str = "", further: str = "", unbroken: str = r"`.*?`|\[.*?]") -> str:
    """Break lines, but not inside a match of `unbroken`, and not before the marker of a list."""
    text = re.sub(rf"{unbroken}| (?=([-+*]|1\.) )", lambda m: m[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(
        text,
        _WIDTH,
        initial_indent=first,
        subsequent_indent=further,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "\n".join(lines).replace("\0", " ")


def _list(items: Iterable[tuple[str, str]]) -> str:
    return "\n".join(_wrap(f"{term}: {_markdown(text)}", "- ", "  ") for term, text in items)


# -- commands --------------------------------------------------------------------------------


def _commands(parser: argparse.ArgumentParser, *words: str) -> Iterator[str]:
    """Describe the command `words`, or all its subcommands. Omit the options that most have."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name in sorted(action.choices):
                yield from _commands(action.choices[name], *words, name)
            return
    common = {"--help", "--json"}
    if parser.get_default("has_connection"):
        common.update(action.option_strings[0] for action in _connection_options())
    own = [action for action in parser._actions if common.isdisjoint(action.option_strings)]
    positional = [action for action in own if not action.option_strings]
    options = [action for action in own if action.option_strings]
    in_usage = positional + [option for option in options if option.required]
    yield f"### {' '.join(words)}"
    yield f"`{' '.join(['raftify-cli', *words, *map(_syntax, in_usage)])}`"
    yield from (_wrap(_markdown(text)) for text in (parser.description or "").split("\n\n"))
    # The page itself explains ADDR and the usual exit codes.
    if described := [action for action in positional + options if action.metavar != "[ADDR]"]:
        yield _arguments(described)
    if parser.epilog and parser.epilog != EPILOG:
        yield "Exit codes:"
        yield _list(re.findall(r"(?m)^  (\d+) +(.*(?:\n   .*)*)", parser.epilog))


def _connection_options() -> list[argparse.Action]:
    """Return the common options, without `--timeout`, whose default depends on the command."""
    parser = add_command(argparse.ArgumentParser().add_subparsers(), "any", "any", print)
    add_connection(parser, timeout=0)
    return [action for action in parser._actions if action.dest not in ("help", "timeout")]


def _arguments(actions: list[argparse.Action]) -> str:
    return _list((f"`{_syntax(action)}`", (action.help or "") % vars(action)) for action in actions)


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


# -- settings --------------------------------------------------------------------------------


def _settings(kind: type[Config | RaftConfig | TlsConfig], *, rare: bool = False) -> str:
    """Describe the common or the rare fields of `kind`.

    Raises:
        ValueError: the docstring of `kind` does not have exactly its fields.
    """
    section = (inspect.getdoc(kind) or "").partition("Attributes:\n")[2].partition("\n\n")[0]
    items = [(names.split(", "), text) for names, text in _ATTRIBUTE.findall(section)]
    by_name = {field.name: field for field in fields(kind)}
    if wrong := by_name.keys() ^ {name for names, _ in items for name in names}:
        raise ValueError(f"the docstring and the fields of {kind.__name__} differ in {wrong}")
    return _list(
        (", ".join(f"**`{name}`**{_default(by_name[name])}" for name in names), text)
        for names, text in items
        if (names[0] in _RARE_SETTINGS) == rare
    )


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


# -- signatures ------------------------------------------------------------------------------


def _signatures(*classes: str) -> str:
    """Return a stub of the main calls of `classes`, with the first line of each docstring."""
    parts = []
    for name in classes:
        kind = getattr(raftify, name)
        parts.append(f"# {_summary(kind)}\nclass {name}:")
        parts += (_signature(kind, method) for method in _MAIN_CALLS[name].split())
        aliases = (each for each in raftify.__all__ if getattr(raftify, each) is kind)
        parts += (f"{alias} = {name}" for alias in aliases if alias != name)
    stub = "\n\n".join(parts).replace(":\n\n", ":\n")
    return f"```pyi\n{stub}\n```"


def _signature(kind: type, name: str) -> str:
    method = getattr(kind, name)
    # The source has the types and the defaults as a reader writes them.
    node = ast.parse(textwrap.dedent(inspect.getsource(method))).body[0]
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    assert node.returns
    comment = "" if name == "__init__" else _wrap(_summary(method), "    # ", "    # ")
    decorators = [f"    @{ast.unparse(each)}" for each in node.decorator_list]
    start = f"    {'async ' * isinstance(node, ast.AsyncFunctionDef)}def {name}("
    arguments = re.sub(r"(?<=[\w\]])=", " = ", ast.unparse(node.args)).replace("'", '"')
    end = f") -> {ast.unparse(node.returns)}: ..."
    if len(start + arguments + end) > _WIDTH:
        parameter = r"\w+: .*?(?=, (?:\w+:|[*/])|$)"
        arguments = f"\n{_wrap(arguments, ' ' * 8, ' ' * 8, parameter)}\n    "
    return "\n".join(filter(None, [comment, *decorators, start + arguments + end]))


def _summary(value: object) -> str:
    return (inspect.getdoc(value) or "").splitlines()[0]


# -- monitoring ------------------------------------------------------------------------------


def _metrics() -> str:
    rows = (f"| `raftify_{name}` | {_markdown(text)} |" for name, text in METRICS.items())
    return "\n".join(["| Metric | Meaning |", "|---|---|", *rows])


def _alerts() -> str:
    file = yaml.safe_load((_ROOT / "deploy/monitoring/alerts.yml").read_text(encoding="utf-8"))
    return _list(
        (
            f"**`{rule['alert']}`** ({rule['labels']['severity']}, after {rule['for']})",
            "{summary}. {description}".format(**rule["annotations"]),
        )
        for group in file["groups"]
        for rule in group["rules"]
    )


#: Each function returns the paragraphs of its part.
_PARTS: dict[str, Callable[[], Iterable[str]]] = {
    "state machine": lambda: [_signatures("AbstractStateMachine")],
    "node": lambda: [_signatures("Raft")],
    "client": lambda: [_signatures("RaftServiceClient")],
    "storages": lambda: [_signatures("LmdbStorage", "KeyValueStorage", "MemStorage")],
    "commands": lambda: _commands(make_parser()),
    "connection options": lambda: [_arguments(_connection_options())],
    "Config": lambda: [_settings(Config)],
    "rare settings": lambda: [_settings(Config, rare=True)],
    "RaftConfig": lambda: [_settings(RaftConfig)],
    "TlsConfig": lambda: [_settings(TlsConfig)],
    "metrics": lambda: [_metrics()],
    "alerts": lambda: [_alerts()],
}

if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text, encoding="utf-8", newline="\n")
