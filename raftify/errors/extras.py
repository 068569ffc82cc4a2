"""Checks for optional dependencies."""

from __future__ import annotations

from importlib.util import find_spec

from raftify.errors import ConfigError


def require_extra(extra: str, package: str, user: str) -> None:
    """Raise ConfigError with the install command if `package`, which `user` needs, is missing."""
    if find_spec(package) is None:
        raise ConfigError(f"{user} needs {package}: pip install 'raftify-py[{extra}]'")
