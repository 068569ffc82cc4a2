"""`raftify-cli call`: runs a command or a query of a `State` class with JSON, or lists them.

The program needs no class. It first asks the leader for the list of the methods, which also says
whether a name is a command or a query. It then sends the JSON as it is
(`raftify_objects/api/json_calls.py`). It acts as an administrator only for an internal command. So
a certificate with the role of a client is sufficient for the other commands.

A script must know whether a failed command had an effect. So unlike in other commands, an unknown
outcome has its own exit code, and so has a declared exception.
"""

from __future__ import annotations

import argparse
import json
import sys
from typing import Final

from msgspec import to_builtins

from raftify.cli.options import open_client
from raftify.cli.output import print_json
from raftify.client import RaftServiceClient
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    OutcomeUnknown,
    ProposalTooLarge,
)
from raftify.errors.text import printable
from raftify_objects.api.json_calls import JsonCommands, read_json, read_methods
from raftify_objects.cli.describe.tables import needs_state_class
from raftify_objects.leader.calls.json_calls import (
    JsonAnswer,
    MethodDescription,
    ParameterDescription,
    unknown_method,
)
from raftify_objects.values.json_calls import describe_size

#: The exit codes after an exception in the `raises` of the method, and after an unknown outcome.
_EXIT_DECLARED: Final = 3
_EXIT_UNKNOWN: Final = 4
#: The listing wraps its lines at this column, and indents the further ones.
_WIDTH: Final = 100
_INDENT: Final = 13 * " "


async def call(arguments: argparse.Namespace) -> int:
    """Run the method that the arguments name, or list all methods. Return the exit code."""
    async with open_client(arguments) as client:
        with needs_state_class():
            methods = await read_methods(client, arguments.timeout)
        if arguments.name is None:
            for each in methods:
                _print_method(each, raw=arguments.raw)
            return 0
        by_name = {each.name: each for each in methods}
        if arguments.name not in by_name:
            raise ConfigError(str(unknown_method(arguments.name, [*by_name])))
        method = by_name[arguments.name]
        try:
            return _print_answer(await _run(client, method, arguments), raw=arguments.raw)
        except (OutcomeUnknown, MalformedMessage) as error:
            if not method.is_command:
                raise
            _print_unknown_outcome(error, has_key=arguments.idempotency_key is not None)
            return _EXIT_UNKNOWN


async def _run(
    client: RaftServiceClient, method: MethodDescription, arguments: argparse.Namespace
) -> JsonAnswer:
    text: str = arguments.json_arguments
    if text == "-":
        text = sys.stdin.buffer.read().decode(errors="surrogateescape")
    try:
        if not method.is_command:
            return await read_json(client, method.name, text, arguments.timeout)
        commands = JsonCommands(client, is_administrator=method.is_internal)
        return await commands.call(method.name, text, arguments.idempotency_key, arguments.timeout)
    except ProposalTooLarge as error:
        names = [each.name for each in method.parameters]
        raise ConfigError(f"{error}. {describe_size(text, names)}") from None


def _print_answer(answer: JsonAnswer, *, raw: bool) -> int:
    """Print a result or a declared exception, and return the exit code."""
    try:
        # `print_json` escapes the characters that could control a terminal.
        value = json.loads(answer.text or "null")
    except (ValueError, RecursionError) as error:
        raise MalformedMessage(f"the response is not JSON: {error}") from None
    if not answer.classes:
        print_json(value)
        return 0
    if raw:
        kind, *bases = answer.classes
        print_json({"kind": kind, "bases": bases, "message": answer.message, "data": value})
    print(f"error: {printable(answer.message)}", file=sys.stderr)
    return _EXIT_DECLARED


def _print_unknown_outcome(error: Exception, *, has_key: bool) -> None:
    advice = "read the data before you repeat it. With --idempotency-key, a repetition is safe"
    if has_key:
        advice = "repeat it with the same key and arguments, which is safe"
    print(
        f"error: {printable(str(error))}. The command may have taken effect: {advice}",
        file=sys.stderr,
    )


def _print_method(method: MethodDescription, *, raw: bool) -> None:
    if raw:
        print_json(to_builtins(method))
        return
    kind = "internal" if method.is_internal else "command" if method.is_command else "query"
    parameters = ", ".join(map(_describe_parameter, method.parameters))
    raises = f", raises {', '.join(method.raises)}" if method.raises else ""
    start = f"{kind:8} {method.name}({parameters})"
    end = f"-> {method.returns}{raises}"
    lines = [f"{start} {end}"]
    if len(lines[0]) > _WIDTH:
        lines = [*_wrapped(start), *_wrapped(_INDENT + end)]
    print(*map(printable, lines), sep="\n")
    if method.summary:
        print(printable(f"{'':8}   {method.summary}"))


def _wrapped(text: str) -> list[str]:
    """Split `text` into lines, but only after commas."""
    first, *parts = text.split(", ")
    lines = [first]
    for part in parts:
        if len(f"{lines[-1]}, {part},") <= _WIDTH:
            lines[-1] += f", {part}"
        else:
            lines[-1] += ","
            lines.append(_INDENT + part)
    return lines


def _describe_parameter(parameter: ParameterDescription) -> str:
    default = "" if parameter.is_required else f" = {parameter.default or '...'}"
    return f"{parameter.name}: {parameter.type}{default}"
