"""Defaults for ADDR and the connection, from the environment and the profile file."""

from __future__ import annotations

import argparse
import os
import re
import sys
from pathlib import Path
from typing import Any, Final

from raftify.cli.options import DEFAULT_PORT
from raftify.errors import ConfigError
from raftify.errors.text import printable
from raftify.raft.config.load import ADDRESS_VARIABLE, PROFILE_VARIABLE, read_toml
from raftify.raft.config.protection import SECRET_VARIABLES

_PATHS: Final = ("secret_file", "certs", "ca_cert", "cert", "key")
_KEYS: Final = ("address", "cluster_id", "server_name", *_PATHS)
_CERTS_VARIABLE: Final = "RAFTIFY_TLS__DIRECTORY"
_DEFAULT_PROFILE: Final = "raftify/profile.toml"
#: An argument with a port, with a comma or with an IP address is no name of a member.
_ADDRESSES: Final = re.compile(r"[^=/]*:\d+(,.*)?|[\w.-]+,[^=/]+|(\d+(\.\d+){3}|\[[\w:.]+\])(,.*)?")


def _read_profile() -> dict[str, Any]:
    chosen = os.environ.get(PROFILE_VARIABLE)
    path = _expand(
        chosen or f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/{_DEFAULT_PROFILE}"
    )
    if not chosen and not os.access(path, os.F_OK):
        return {}
    profile = read_toml(path)
    for key, value in profile.items():
        if key not in _KEYS:
            raise ConfigError(f"{path}: unknown setting {key!r}: use {', '.join(_KEYS)}")
        if not isinstance(value, str) or not value:
            raise ConfigError(f"{path}: {key} must be a string that is not empty")
    return profile | {key: path.parent / _expand(profile[key]) for key in _PATHS if key in profile}


def _expand(path: str) -> Path:
    return Path(os.path.expanduser(path))  # noqa: PTH111 - pathlib fails for a user without a home


class ProfileParser(argparse.ArgumentParser):
    """Inserts the default address if a command of `add_address` has no ADDR.

    With `nargs="?"`, argparse would read the 3 in `member remove 3 4` as the address.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(allow_abbrev=False, **options)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        args = sys.argv[1:] if args is None else args
        # The error of argparse for an unknown option would print its value.
        if any(each.partition("=")[0] == "--secret" for each in args):
            self.error("no option takes the secret, because `ps` would show it: use --secret-file")
        single = self.get_default("single_address")
        if single is None or {"-h", "--help"} & set(args):
            return super().parse_known_args(args, namespace)
        try:
            profile = _read_profile()
        except ConfigError as error:
            self.error(printable(str(error)))
        at = self._first_positional(args)
        if os.environ.get(ADDRESS_VARIABLE) or profile.get("address"):
            self._check_list_of_members(args[at:])
        if not self._starts_with_address(args[at:]):
            default = self._default_address(profile, args[at:])
            at = at if at < len(args) else 0  # at the end, a list such as --new would take it
            args = [*args[:at], default.split(",")[0] if single else default, *args[at:]]
        parsed, rest = super().parse_known_args(args, namespace)
        # The options win over the variables, and these over the profile.
        has_secret = any(map(os.environ.get, SECRET_VARIABLES))
        is_chosen = parsed.insecure or parsed.secret_file is not None or parsed.certs is not None
        if not is_chosen and (directory := os.environ.get(_CERTS_VARIABLE)):
            if has_secret:
                self.error(f"the environment has a secret and {_CERTS_VARIABLE}: unset one of them")
            parsed.certs = Path(directory)
        has_files = any(getattr(parsed, key) for key in _PATHS)
        ignored = {"address", *(_PATHS if is_chosen or has_secret or has_files else ())}
        if parsed.insecure or parsed.secret_file or (has_secret and not has_files):
            ignored.add("server_name")
        for key in profile.keys() - ignored:
            setattr(parsed, key, getattr(parsed, key) or profile[key])
        return parsed, rest

    def _check_list_of_members(self, args: list[str]) -> None:
        """Exit if ADDR may be the first member of a list that is dangerous without it."""
        if not self.get_default("needs_all_members") or not args or "," in args[0]:
            return
        following = args[1:][self._first_positional(args[1:]) :]
        if _ADDRESSES.fullmatch(args[0]) and following and _ADDRESSES.fullmatch(following[0]):
            self.error(
                f"{args[0]!r} can be ADDR or a member: pass the members by name or id, or several "
                "addresses with commas as ADDR"
            )

    def _starts_with_address(self, args: list[str]) -> bool:
        """Return True if the first of `args` is ADDR. Exit if it can also be a name in a list."""
        others = self._get_positional_actions()[1:]
        if not args or not others or _ADDRESSES.fullmatch(args[0]):
            return bool(args)
        is_followed = self._first_positional(args[1:]) < len(args[1:])
        is_path = "/" in args[0] and ":" not in args[0] and others[0].type is Path
        if not is_followed or is_path or args[0].isdecimal() or "=" in args[0]:
            return False
        # With a wrong guess, `member remove a b` or `member change a b` would remove the machine a.
        if others[0].nargs in ("+", "*") and not str(others[0].metavar).endswith("=HOST:PORT"):
            self.error(
                f"{args[0]!r} can be an address or a name: pass ADDR as host:port, also if the "
                f"port is {DEFAULT_PORT}"
            )
        return True

    def _default_address(self, profile: dict[str, Any], args: list[str]) -> str:
        """Return the default, or exit if the user may mean another cluster.

        `args` starts at the first positional argument.
        """
        default: str = os.environ.get(ADDRESS_VARIABLE) or profile.get("address", "")
        if not default:
            found = f" ({args[0]!r} is not taken as the address)" if args else ""
            self.error(
                f"required: ADDR{found}. Pass host:port, set {ADDRESS_VARIABLE}, or write "
                f'address = "host:port" into ~/.config/{_DEFAULT_PROFILE}'
            )
        if os.environ.get(PROFILE_VARIABLE) and profile.get("address", default) != default:
            self.error(
                f"{ADDRESS_VARIABLE} differs from the address in {PROFILE_VARIABLE}: unset one of "
                "them, or pass ADDR"
            )
        return default

    def _first_positional(self, args: list[str]) -> int:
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
