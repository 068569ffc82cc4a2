"""Defaults for ADDR and the connection, from the environment and the profile file.

An operator should not have to type the address and the credentials for each command. But ADDR is
the first positional argument, and argparse cannot tell whether it is missing: with `nargs="?"`, it
would read the 3 in `member remove 3 4` as the address. So `ProfileParser` examines the arguments
first, and inserts the default address if they have none. After the parsing, it fills the options of
the connection from the profile.

Example: the default address is a:7171. `member remove 3 4` becomes `member remove a:7171 3 4`,
because a number is no address. `member remove b:7171 -- 3` has an address and stays as it is.
Without `--`, it is an error, because b:7171 can also be a machine that is to be removed.

Invariants:

- An option takes precedence over a variable, and a variable over the profile.
- The credentials in the profile are used together or not at all. If an option or a variable names a
  secret or a certificate file, or with `--insecure`, all files in the profile are ignored.
- The text of a file name never makes it ADDR: `backup shop-14:30` writes the file `shop-14:30`.
- The parser exits with an error where a wrong guess could select the wrong members. It also refuses
  a default address if `RAFTIFY_ADDRESS` and the file of `RAFTIFY_PROFILE` name different ones.
- `--secret` is refused without printing its value, because other users can see the arguments.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from pathlib import Path
from typing import Any, Final

from raftify.config.load import (
    ADDRESS_VARIABLE,
    CLUSTER_ID_VARIABLE,
    PROFILE_VARIABLE,
    read_toml,
    read_variable,
)
from raftify.config.protection import SECRET_VARIABLES
from raftify.errors import ConfigError
from raftify.errors.arguments import user_path
from raftify.errors.text import printable
from raftify.peers import DEFAULT_PORT, Address, split_addresses, with_port

#: The settings of a profile that are paths of credentials. Each setting, except `address`, has the
#: name of its option in the parsed arguments.
_PATHS: Final = ("secret_file", "certs", "ca_cert", "cert", "key")
_KEYS: Final = ("address", "url", "cluster_id", "server_name", *_PATHS)
_CERTS_VARIABLE: Final = "RAFTIFY_TLS__DIRECTORY"
#: Relative to `XDG_CONFIG_HOME`, by default `~/.config`.
_DEFAULT_PROFILE: Final = "raftify/profile.toml"
#: Matches an argument that can be ADDR before names of members: it has a port or a comma, or it is
#: an IP address.
_ADDRESSES: Final = re.compile(r"[^=/]*:\d+(,.*)?|[\w.-]+,[^=/]+|(\d+(\.\d+){3}|\[[\w:.]+\])(,.*)?")


def _read_profile() -> dict[str, Any]:
    """Return the settings of the profile. Its relative paths start at the directory of the file.

    The default file may be missing. A file that `RAFTIFY_PROFILE` names must exist.

    Raises:
        ConfigError: the file cannot be read, or has an unknown or invalid setting.
    """
    chosen = read_variable(PROFILE_VARIABLE)
    default = f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/{_DEFAULT_PROFILE}"
    try:
        path = user_path(PROFILE_VARIABLE, chosen or default, absolute=False)
    except ConfigError:
        if chosen:
            raise
        return {}  # for example, the user has no home directory
    if not chosen and not os.access(path, os.F_OK):
        return {}
    profile = read_toml(path)
    for key, value in profile.items():
        if key not in _KEYS:
            raise ConfigError(f"{path}: unknown setting {key!r}: use {', '.join(_KEYS)}")
        if not isinstance(value, str) or not value:
            raise ConfigError(f"{path}: {key} must be a string that is not empty")
        if key in _PATHS:
            file = value if value.startswith("~") else os.path.join(path.parent, value)  # noqa: PTH118 - keeps "./"
            profile[key] = user_path(f"{path}: {key}", file, absolute=False)
    return profile


def _path_argument(text: str) -> Path:
    """Convert a path for argparse. It stays relative, so that the output shows it as typed."""
    try:
        return user_path("the value", text, absolute=False)
    except ConfigError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


class ProfileParser(argparse.ArgumentParser):
    """The parser of the program and of each command. It applies the defaults of this module.

    A command describes itself with `set_defaults`. Only a command with `has_connection` gets
    defaults, and only one with `single_address` gets a default address. `name_kind` marks a command
    whose arguments after ADDR can look like addresses, and says what they name, such as "a member".
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(allow_abbrev=False, **options)
        # argparse now calls this function for each argument with `type=Path`.
        self.register("type", Path, _path_argument)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Insert the default address, parse `args`, and add the other defaults to the result."""
        args = sys.argv[1:] if args is None else args
        # The error of argparse for an unknown option would print its value.
        if any(each.partition("=")[0] == "--secret" for each in args):
            self.error("no option takes the secret, because `ps` would show it: use --secret-file")
        if not self.get_default("has_connection") or {"-h", "--help"} & set(args):
            return super().parse_known_args(args, namespace)
        self._refuse_options_among_names(args)
        try:
            profile = _read_profile()
        except ConfigError as error:
            self.error(printable(str(error)))
        if self.get_default("single_address") is not None:
            args = self._with_address(args, profile)
        parsed, rest = super().parse_known_args(args, namespace)
        # The options take precedence over the variables, and the variables over the profile.
        parsed.cluster_id = parsed.cluster_id or read_variable(CLUSTER_ID_VARIABLE)
        has_secret = any(map(read_variable, SECRET_VARIABLES))
        # True if an option selects the kind of protection.
        is_chosen = parsed.insecure or parsed.secret_file is not None or parsed.certs is not None
        if not is_chosen and (directory := read_variable(_CERTS_VARIABLE)):
            if has_secret:
                self.error(f"the environment has a secret and {_CERTS_VARIABLE}: unset one of them")
            parsed.certs = Path(directory)
        # A file from the profile must not be mixed with credentials from another source.
        has_files = any(getattr(parsed, key) for key in _PATHS)
        ignored = {"address", *(_PATHS if is_chosen or has_secret or has_files else ())}
        # `server_name` would select TLS with certificates, which conflicts with these choices.
        if parsed.insecure or parsed.secret_file or (has_secret and not has_files):
            ignored.add("server_name")
        for key in profile.keys() - ignored:
            setattr(parsed, key, getattr(parsed, key) or profile[key])
        return parsed, rest

    def _refuse_options_among_names(self, args: list[str]) -> None:
        """Exit if an option follows `--`, where argparse would take it for a name.

        `member block a:1 -- b --cluster-id bank` would not check the cluster. A single name is
        accepted, because a name can be any text.
        """
        names = args[args.index("--") + 1 :] if "--" in args else []
        if self.get_default("name_kind") and len(names) > 1:
            for option in (name.partition("=")[0] for name in names):
                if option in self._option_string_actions:
                    self.error(f"{option} would be a name after `--`: put the options before ADDR")

    def _with_address(self, args: list[str], profile: dict[str, Any]) -> list[str]:
        """Return `args` with the default address inserted, unless they have an address."""
        at = self._first_positional(args)
        has_default = read_variable(ADDRESS_VARIABLE) or profile.get("address")
        is_name = has_default and self._is_name(args, at)
        if not is_name and self._starts_with_address(args[at:]):
            return args
        default = self._default_address(profile, args[at:])
        if self.get_default("single_address"):
            try:
                default = split_addresses("the default address", default)[0]
            except ConfigError as error:
                self.error(printable(str(error)))
        # Without a positional argument, insert the address first. At the end, an option with a
        # list, such as --new, would take it.
        at = at if at < len(args) else 0
        return [*args[:at], default, *args[at:]]

    def _is_name(self, args: list[str], at: int) -> bool:
        """Return True if `args[at]` looks like an address, but is a name. Exit if it can be both.

        A machine without a name is called by its address. So with a default address, the user may
        mean three voters in `member change a:1 b:1 c:1`. If a:1 were taken as ADDR, the command
        would remove that machine. And `transfer a:1` would move the leadership away from a:1.

        The kind of the next argument does not help, because a list can mix names and ids, as in
        `member remove a:1 3`.
        """
        name_kind = self.get_default("name_kind")
        first = args[at] if at < len(args) else ""
        if not name_kind or "," in first or not _ADDRESSES.fullmatch(first):
            return False
        rest = args[at + 1 :]
        following = rest[self._first_positional(rest) :]
        is_list = self._get_positional_actions()[1].nargs in ("+", "*")
        if following:
            is_separated = "--" in rest[: len(rest) - len(following)]
            if is_separated or not is_list:
                return False
        advice = f"If it is {name_kind}, put ADDR and `--` before it, as in `ADDR -- {first}`"
        if following:
            advice += ". If it is ADDR, put `--` after it"
        elif not is_list:
            advice += f". If it is ADDR, omit it and set {ADDRESS_VARIABLE} to it"
        return self.error(printable(f"{first!r} can be ADDR or {name_kind}. {advice}"))

    def _starts_with_address(self, args: list[str]) -> bool:
        """Return True if the first of `args` is ADDR. Exit if it can also be a name in a list.

        `args` starts at the first positional argument. Their number decides wherever it can: the
        only argument of `backup` is FILE, whatever its text is. A number and `ID=HOST:PORT` are
        never ADDR before another argument.
        """
        # The positional arguments of the command after ADDR.
        others = self._get_positional_actions()[1:]
        if not args or not others:
            return bool(args)
        if others[0].type is not Path and ":" in args[0] and _ADDRESSES.fullmatch(args[0]):
            return True  # no id and no name has this form, so the next error names what is missing
        given = self._count_positionals(args)
        if given <= sum(each.nargs != "?" for each in others):
            return False
        if args[0].isdecimal() or "=" in args[0]:
            return False
        if others[0].type is Path and others[-1].nargs == "+":
            return self._is_address_before_files(args[0])
        if _ADDRESSES.fullmatch(args[0]):
            return True
        if given == 1:
            return False
        # A list of names follows ADDR, so the word can belong to either. After a wrong guess,
        # `member remove a b` or `member change a b` would remove the machine a.
        if others[0].nargs in ("+", "*") and not str(others[0].metavar).endswith("=HOST:PORT"):
            self.error(
                f"{args[0]!r} can be an address or a name: pass ADDR as host:port, also if the "
                f"port is {DEFAULT_PORT}, and put `--` before the names"
            )
        return True

    def _is_address_before_files(self, first: str) -> bool:
        """Return True if `first` is ADDR, and not the first file of a list. Exit if it is both."""
        try:
            for address in split_addresses("ADDR", first):
                Address.parse(with_port(address))
        except ConfigError:
            return False
        if os.path.isfile(first):  # noqa: PTH113 - `Path.is_file` raises for a long name
            self.error(
                f"{first!r} can be ADDR or a file. If it is a file, write ./{first}. If it is "
                f"ADDR, omit it and set {ADDRESS_VARIABLE} to it"
            )
        return True

    def _default_address(self, profile: dict[str, Any], args: list[str]) -> str:
        """Return the default address. Exit if there is none, or if there are two different ones.

        The variable takes precedence over the default profile. But a user who has selected a
        profile with `RAFTIFY_PROFILE` may mean its cluster, and may have forgotten the variable.

        `args` starts at the first positional argument.
        """
        default: str = read_variable(ADDRESS_VARIABLE) or profile.get("address", "")
        if not default:
            found = ""
            if args:
                found = f" ({args[0]!r} is taken as {self._get_positional_actions()[1].metavar})"
            self.error(
                f"required: ADDR{found}. Pass host:port, set {ADDRESS_VARIABLE}, or write "
                f'address = "host:port" into ~/.config/{_DEFAULT_PROFILE}'
            )
        if read_variable(PROFILE_VARIABLE) and profile.get("address", default) != default:
            self.error(
                f"{ADDRESS_VARIABLE} differs from the address in {PROFILE_VARIABLE}: unset one of "
                "them, or pass ADDR"
            )
        return default

    def _count_positionals(self, args: list[str]) -> int:
        """Return the number of positional arguments in `args`."""
        count = 0
        while (at := self._first_positional(args)) < len(args):
            if "--" in args[:at]:
                return count + len(args) - at
            count += 1
            args = args[at + 1 :]
        return count

    def _first_positional(self, args: list[str]) -> int:
        """Return the index of the first positional argument, or `len(args)` if there is none."""
        at = 0
        options = self._option_string_actions
        while at < len(args) and args[at].startswith("-") and args[at] != "-":
            if args[at] == "--":
                return at + 1
            has_value = args[at] in options and options[args[at]].nargs != 0
            if has_value and at + 1 == len(args):
                self.error(f"argument {args[at]}: expected one argument")
            is_list = has_value and options[args[at]].nargs in ("+", "*")
            at += 2 if has_value and not is_list else 1
            while is_list and at < len(args) and not args[at].startswith("-"):
                at += 1
        return at
