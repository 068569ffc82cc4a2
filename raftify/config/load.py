"""Settings from TOML files and environment variables, for `Config.load`.

Both sources become nested tables, which are merged and then converted to the types of the dataclass
fields. For example, RAFTIFY_RAFT_CONFIG__ELECTION_TICK=20 becomes `{"raft_config":
{"election_tick": "20"}}`. That value replaces the one from the file, and `convert_table` turns it
into the number 20, because the field has the type `int`.

An unknown setting is an error, so that a typing error is noticed. `convert_table` collects all
problems, so that one run of the program shows all of them.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Mapping
from dataclasses import Field, fields, is_dataclass
from enum import Enum
from pathlib import Path
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

from raftify.errors import ConfigError
from raftify.errors.arguments import user_path
from raftify.peers import InitialRole, Peer, Peers

_PREFIX: Final = "RAFTIFY_"
#: Variables of clients and of `raftify-cli`. They are not settings, but are no error in the
#: environment of a node.
ADDRESS_VARIABLE: Final = "RAFTIFY_ADDRESS"
PROFILE_VARIABLE: Final = "RAFTIFY_PROFILE"
_NO_SETTINGS: Final = (ADDRESS_VARIABLE, PROFILE_VARIABLE)
#: A setting that nodes and clients also read without `Config.load`.
CLUSTER_ID_VARIABLE: Final = "RAFTIFY_CLUSTER_ID"
#: The end of the error for a value that a shell would have changed.
SHELL_SYNTAX: Final = (
    "has a quote, a comment or a `$`, which `docker run --env-file` passes on as a part of the "
    "value. Write only the value itself after the `=`"
)
#: Separates a table from its setting in a variable name: RAFTIFY_RAFT_CONFIG__ELECTION_TICK.
_TABLE_SEPARATOR: Final = "__"
#: For a Service named "raftify-metrics", Kubernetes sets RAFTIFY_METRICS_SERVICE_HOST and other
#: variables in every container. The pattern matches the part after the name of the Service.
_SERVICE_HOST: Final = "SERVICE_HOST"
_KUBERNETES_SERVICE: Final = re.compile(
    r"SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?"
)
_TRUE: Final = frozenset({"1", "true", "yes", "on"})
_FALSE: Final = frozenset({"0", "false", "no", "off"})
_PEER_KEYS: Final = ("node_id", "address", "role", "metadata")
_TYPE_NAMES: Final = {
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    str: "a string",
}


def read_toml(path: str | Path) -> dict[str, Any]:
    """Return the content of a TOML file.

    Raises:
        ConfigError: the file cannot be read or is not valid TOML.
    """
    file = user_path("the TOML file", path)
    try:
        return tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    except UnicodeError:
        raise ConfigError(f"{path} is not valid TOML: save it as UTF-8") from None
    except ValueError as error:  # also for a number with too many digits
        raise ConfigError(f"{path} is not valid TOML: {error}") from error


def read_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the variables that start with RAFTIFY_, as nested tables of strings.

    White space around a value is removed. A shell leaves "\\r" there if its file has CRLF.

    Raises:
        ConfigError: `environment` is invalid, or a setting is both a value and a table.
    """
    if not isinstance(environment, Mapping) or not all(
        isinstance(text, str) for text in (*environment, *environment.values())
    ):
        # The value is not shown, because it can contain the secret.
        raise TypeError("environment must be a mapping of strings, like os.environ")
    result: dict[str, Any] = {}
    for variable in _setting_variables(environment):
        *parents, setting = variable.removeprefix(_PREFIX).lower().split(_TABLE_SEPARATOR)
        table: Any = result
        for parent in parents:
            table = table.setdefault(parent, {}) if isinstance(table, dict) else table
        if not isinstance(table, dict) or isinstance(table.get(setting), dict):
            raise ConfigError(
                f"{variable} and another variable set the same setting, once as a value and once "
                "as a table: remove one of them"
            )
        table[setting] = environment[variable].strip()
    return result


def _setting_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the names with the prefix, except those of clients and of Kubernetes."""
    names = sorted(name for name in environment if name.startswith(_PREFIX))
    services = [name.removesuffix(_SERVICE_HOST) for name in names if name.endswith(_SERVICE_HOST)]
    links = {
        name
        for service in (_PREFIX, *services)
        for name in names
        if name.startswith(service) and _KUBERNETES_SERVICE.fullmatch(name, len(service))
    }
    return [name for name in names if name not in links and name not in _NO_SETTINGS]


def read_variable(name: str) -> str:
    """Return a variable of the process without the white space around it; "" if it is not set."""
    return os.environ.get(name, "").strip()


def deep_merge(base: Mapping[str, Any], override: Mapping[str, Any]) -> dict[str, Any]:
    """Return `base` with the values of `override`. Nested tables are merged in the same way."""
    result = dict(base)
    for name, value in override.items():
        existing = result.get(name)
        if isinstance(value, dict) and isinstance(existing, dict):
            result[name] = deep_merge(existing, value)
        else:
            result[name] = value
    return result


def convert_table(kind: type, table: Mapping[str, Any], problems: list[str]) -> dict[str, Any]:
    """Return `table` as constructor arguments of the dataclass `kind`.

    Invalid settings are left out, and their descriptions are added to `problems`.
    """
    settings: dict[str, Field[Any]] = {field.name: field for field in fields(kind) if field.init}
    types = get_type_hints(kind)
    arguments = {}
    for name, value in table.items():
        if name not in settings:
            valid = ", ".join(sorted(settings))
            problems.append(f"unknown setting {name!r}; valid settings: {valid}")
            continue
        try:
            arguments[name] = _convert(types[name], value, name, problems)
        except ConfigError as error:
            problems.append(str(error))
    return arguments


def _convert(kind: Any, value: object, name: str, problems: list[str]) -> object:
    """Convert the value of the setting `name` to the type `kind`."""
    options = get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)
    # TOML and variables have no None, so an empty string stands for it.
    if type(None) in options and value == "":
        return None
    # A union is converted to its first type, such as `str` for `str | Path`.
    kind = next(option for option in options if option is not type(None))
    if kind is Peers:
        return _convert_peers(value, name)
    if get_origin(kind) is tuple:
        return _convert_strings(value, name)
    if is_dataclass(kind) and isinstance(kind, type):
        if not isinstance(value, Mapping):
            raise ConfigError(f"{name} must be a table of settings, not {value!r}")
        inner: list[str] = []
        arguments = convert_table(kind, value, inner)
        problems += [f"{name}: {problem}" for problem in inner]
        return kind(**arguments)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return _convert_enum(kind, value, name)
    if isinstance(value, str):
        return parse_text(kind, value, name)
    if isinstance(value, int) and not isinstance(value, bool) and kind is float:
        return float(value)
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise ConfigError(f"{name} must be {_type_name(kind)}, not {value!r}")
    return value


def parse_text(kind: type, text: str, name: str) -> object:
    """Convert the text of the setting `name` to `kind`. Raises ConfigError if it is invalid."""
    if kind in (str, Path):
        return text
    if kind is bool:
        if text.lower() in _TRUE | _FALSE:
            return text.lower() in _TRUE
        raise ConfigError(f"{name} must be true or false, not {text!r}")
    try:
        return kind(text)
    except ValueError:
        raise ConfigError(f"{name} must be {_type_name(kind)}, not {text!r}") from None


def _type_name(kind: type) -> str:
    return _TYPE_NAMES.get(kind, f"a {kind.__name__}")


def _convert_strings(value: object, name: str) -> tuple[str, ...]:
    if isinstance(value, str):
        return tuple(part.strip() for part in value.split(",") if part.strip())
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return tuple(value)
    raise ConfigError(f"{name} must be a list of strings, not {value!r}")


def _convert_enum(kind: type[Enum], value: object, name: str) -> Enum:
    for member in kind:
        if value == member.value or str(value).lower() in (
            member.name.lower(),
            str(member.value).lower(),
        ):
            return member
    names = ", ".join(member.name.lower() for member in kind)
    raise ConfigError(f"{name} must be one of {names}, not {value!r}")


def _convert_peers(value: object, name: str) -> Peers:
    """Convert TOML tables, or a string like `1=10.0.0.1:7171, 2=10.0.0.2:7171/learner`."""
    try:
        if isinstance(value, str):
            return Peers([_parse_peer(item) for item in value.split(",") if item.strip()])
        if isinstance(value, list) and all(isinstance(item, Mapping) for item in value):
            return Peers([_convert_peer(item) for item in value])
    except (ConfigError, TypeError) as error:  # a wrong type in a file is a wrong value
        raise ConfigError(f"{name}: {error}") from error
    keys = ", ".join(_PEER_KEYS)
    raise ConfigError(f"{name} must be a list of tables with {keys}, not {value!r}")


def _parse_peer(text: str) -> Peer:
    node_id, equals, location = text.strip().partition("=")
    address, _, role = location.strip().partition("/")
    if not equals or not node_id.strip().isdecimal():
        raise ConfigError(f"invalid peer {text.strip()!r}: write it as '1=host:port'")
    return Peer(int(node_id), address, initial_role=_parse_role(role))


def _convert_peer(table: Mapping[str, Any]) -> Peer:
    unknown = sorted(set(table) - set(_PEER_KEYS))
    if unknown:
        valid = ", ".join(_PEER_KEYS)
        raise ConfigError(f"unknown key {unknown[0]!r} of a peer; valid keys: {valid}")
    for key in ("address", "node_id"):
        if key not in table:
            raise ConfigError(f"a peer has no {key}")
    metadata = str(table.get("metadata", "")).encode()
    role = _parse_role(str(table.get("role", "")))
    return Peer(table["node_id"], table["address"], metadata=metadata, initial_role=role)


def _parse_role(text: str) -> InitialRole:
    try:
        return InitialRole(text.strip().lower() or InitialRole.VOTER)
    except ValueError:
        roles = ", ".join(InitialRole)
        raise ConfigError(f"the role of a peer must be one of {roles}, not {text!r}") from None
