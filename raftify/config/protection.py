"""Decides how a node or client is protected, and refuses an open port outside loopback.

Without a secret or client certificates, any program that reaches the port of a node can read, write
and administer the cluster. So a node must not open such a port by accident (decision "One secret").

A class that starts a node or a client passes its `secret` and `insecure` through three steps:

1. `with_arguments` puts the arguments of the call into the `Config`.
2. `with_environment` adds RAFTIFY_SECRET or RAFTIFY_SECRET_FILE, but only if the program has set no
   secret, no certificates and no `insecure`. If it takes no secret from the environment, it reads
   the variables of `tls` under the same condition, and RAFTIFY_INSECURE.
3. For a node, `check_protected` checks the addresses. For example, a node without a secret or
   certificates may use 127.0.0.1:7171. With 10.0.0.1:7171 it gets a ConfigError, or only a warning
   if `insecure` is set. On loopback, `is_private` says whether it refuses other users.

The first two functions never modify their argument, and no function asks a name server.
"""

from __future__ import annotations

import ipaddress
import os
import sys
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from raftify.config.config import Config
from raftify.config.load import parse_text, read_variable
from raftify.config.secret import Secret, Secrets, SecretTls, choose_secrets, parse_secrets
from raftify.errors import ConfigError
from raftify.errors.arguments import check_bool
from raftify.peers import Address

__all__ = ["SECRET_VARIABLES", "Secrets", "check_protected", "with_arguments", "with_environment"]

SECRET_VARIABLES: Final = ("RAFTIFY_SECRET", "RAFTIFY_SECRET_FILE")
INSECURE_VARIABLE: Final = "RAFTIFY_INSECURE"
_TLS_PREFIX: Final = "RAFTIFY_TLS__"

_ADVICE: Final = (
    "Run `raftify-cli secret --output raftify.secret` once, copy the file to each node and client, "
    "and run `export RAFTIFY_SECRET_FILE=raftify.secret` there, or pass secret= or --secret-file"
)


def with_arguments(
    config: Config | None, secret: Secrets | None = None, *, insecure: bool = False
) -> Config:
    """Return `config`, or a copy with the arguments `secret` and `insecure` of a call.

    None stands for the default settings. This function reads no environment variable.

    Raises:
        ConfigError: an argument is invalid, or `secret` is combined with `Config.tls`.
    """
    config = Config() if config is None else config
    if not isinstance(config, Config):
        raise TypeError(f"config must be a Config, not {type(config).__name__}")
    if check_bool("insecure", insecure):
        config = replace(config, insecure=True)
    # The program may have assigned `config.secret` after the constructor ran. `replace` runs the
    # constructor again, which derives `tls` from the current secret.
    secret = config.secret if secret is None else parse_secrets(secret)
    return config if secret is None else replace(config, secret=secret)


def with_environment(config: Config) -> Config:
    """Return `config`, or a copy with the secret, `tls` or `insecure` from the environment.

    The settings of the program take precedence: with `secret`, `tls` or `insecure`, the secret and
    the certificates of the environment are not used. A simulation does not call this function, so
    the variables do not affect it.

    Raises:
        ConfigError: a variable is invalid.
    """
    config = with_arguments(config)
    if config.insecure:
        return config
    if config.tls is None and (secrets := secrets_of_environment()):
        return replace(config, secret=secrets)
    tls = {name: read_variable(name) for name in os.environ if name.startswith(_TLS_PREFIX)}
    if config.tls is None and any(tls.values()):
        config = replace(config, tls=Config.load(environment=tls).tls)
    if parse_text(bool, read_variable(INSECURE_VARIABLE) or "0", INSECURE_VARIABLE):
        return replace(config, insecure=True)
    return config


def secrets_of_environment() -> tuple[Secret, ...] | None:
    """Return the secrets that the variables name, if any. Raises ConfigError if one is invalid."""
    secret, file = (Secret(read_variable(name)) for name in SECRET_VARIABLES)
    return choose_secrets(secret, str(file), SECRET_VARIABLES)


def security_of(config: Config, addresses: Iterable[str]) -> str:
    """Return what protects a node at `addresses`: "secret", "tls", "loopback" or "insecure"."""
    if config.tls is not None and config.tls.require_client_cert:
        return "secret" if isinstance(config.tls, SecretTls) else "tls"
    return "loopback" if all(is_loopback(Address(each).host) for each in addresses) else "insecure"


def check_protected(config: Config, addresses: Iterable[str]) -> str:
    """Check that a node may use `addresses`.

    Returns the text of a warning if only `insecure` allows an address, and otherwise "".

    Raises:
        ConfigError: callers from other machines would need neither a secret nor a certificate.
    """
    exposed = next((each for each in addresses if security_of(config, [each]) == "insecure"), None)
    if exposed is None:
        return ""
    cause = "without a secret" if config.tls is None else "with require_client_cert off"
    risk = f"{cause}, anyone who reaches {exposed} can read, write and administer the cluster"
    if config.insecure:
        return f"insecure: {risk}. See docs/operations/security.md"
    advice = _ADVICE if config.tls is None else "Turn require_client_cert on"
    raise ConfigError(
        f"the node does not start: {risk}. {advice}. If you trust the whole network, pass "
        f"insecure=True or --insecure, or run `export {INSECURE_VARIABLE}=1`. See "
        "docs/operations/security.md"
    )


def is_private(config: Config) -> bool:
    """Return True if a node serves only its own user and root, because callers prove nothing."""
    needs_proof = config.tls is not None and config.tls.require_client_cert
    return sys.platform == "linux" and not needs_proof and not config.insecure


def is_loopback(host: str) -> bool:
    """Return True for a loopback address and for `localhost`.

    Other host names do not count, because the address of a name can change.
    """
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host.lower().removesuffix(".") == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
