"""The secret of a cluster: its format, its sources, and the TLS settings that follow from it.

One shared value protects a cluster without certificate files (decision "One secret"). Each program
derives the same certificate authority from it, and issues its own certificate. That code is in
`transport/connection/authority.py`; here, `SecretTls` only carries the secrets to it.

A secret is `raftify_secret_` and 56 characters of base32: 32 random bytes and a checksum of
3 bytes. A password is not accepted, because an attacker could test guesses offline against a
certificate. The checksum reveals a secret that was copied incompletely. A setting or a file can
contain several secrets, so that a cluster can change its secret without downtime.

Invariants:

- No error message of this module contains a secret or a part of one.
- A parsed secret is a `Secret`, whose `repr` hides it.
"""

from __future__ import annotations

import base64
import os
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, TypeAlias

from raftify.config.load import SHELL_SYNTAX
from raftify.config.tls import CONFIDENTIAL, DOMAIN, ROLE_DOMAINS, SECRET_PREFIX, TlsConfig
from raftify.errors import ConfigError
from raftify.errors.arguments import user_path

#: One secret, or several while it is being changed.
Secrets: TypeAlias = str | Sequence[str]

#: The first DNS name in the certificate of each holder: a program that has the secret.
HOLDER_NAME: Final = f"holder.secret.{DOMAIN}"
#: The warning for an administrator who blocks a machine in a cluster with a secret.
BLOCK_WARNING: Final = (
    "a blocked machine keeps all rights while it has the secret: only a new secret excludes it. "
    "See docs/operations/security.md"
)
_RANDOM_BYTES: Final = 32
_CHECKSUM_BYTES: Final = 3
_BASE32: Final = re.compile(r"[a-z2-7]{56}")
#: A byte order mark separates secrets, too. `$(cat FILE)` keeps the one that an editor has written.
_WORD: Final = re.compile(r"[^\s,\ufeff]+")
#: Only this much of a secret file is read. No list of secrets is longer, and a wrong path can name
#: a device without an end, such as /dev/zero.
_MAX_FILE_BYTES: Final = 1 << 16


class Secret(str):
    """A secret whose `repr` hides it, because test reports and error trackers show variables."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"


def generate_secret() -> Secret:
    """Return a new secret: a prefix, and 256 random bits with their checksum in base32."""
    return _encode(secrets.token_bytes(_RANDOM_BYTES))


def _encode(random: bytes) -> Secret:
    checksum = sha256(random).digest()[:_CHECKSUM_BYTES]
    return Secret(SECRET_PREFIX + base64.b32encode(random + checksum).decode().lower())


def parse_secrets(given: object, source: str = "secret") -> tuple[Secret, ...]:
    """Return the secrets in a list, or in a string that separates them by commas or white space.

    Raises:
        TypeError: `given` has another type.
        ConfigError: there is no secret, or one is invalid. The message names `source`, and contains
            no part of `given`.
    """
    texts = [given] if isinstance(given, str) else given
    if not isinstance(texts, list | tuple) or not all(isinstance(text, str) for text in texts):
        raise TypeError(f"{source} must be a string or a list of strings")
    found = tuple(Secret(word) for text in texts for word in _WORD.findall(text))
    if not found:
        raise ConfigError(f"{source} is empty: create a secret with `raftify-cli secret`")
    for number, secret in enumerate(found, 1):
        if problem := _problem(secret):
            which = f" (number {number} of {len(found)})" if len(found) > 1 else ""
            raise ConfigError(f"{source}{which} {problem}")
    return found


def _problem(secret: Secret) -> str:
    """Return what is wrong with `secret`, as the end of a sentence; "" if it is valid."""
    if secret.startswith(("'", '"', "#", "$")):
        return SHELL_SYNTAX
    if not secret.startswith(SECRET_PREFIX):
        if os.path.isfile(secret):  # noqa: PTH113 - pathlib raises for a long name, and shows it
            return "is the path of a file: pass its content, or set RAFTIFY_SECRET_FILE to the path"
        return (
            f"does not start with {SECRET_PREFIX!r}: create it with `raftify-cli secret`. A "
            "password is not accepted, because an attacker could guess it offline"
        )
    if not _BASE32.fullmatch(secret, len(SECRET_PREFIX)) or secret != _encode(
        base64.b32decode(secret[len(SECRET_PREFIX) :].upper())[:_RANDOM_BYTES]
    ):
        return "is incomplete or has a typing error: copy it again"
    return ""


def read_secret_file(path: object, source: str) -> tuple[Secret, ...]:
    """Return the secrets in a file. Raises ConfigError if it is unreadable or invalid."""
    # A user can pass the secret itself as the path. The errors below would show it.
    if isinstance(path, bytes) or CONFIDENTIAL.search(str(path)):
        raise ConfigError(f"{source} must be the path of a file that contains the secret")
    secret_file = user_path(source, path)
    try:
        with secret_file.open(encoding="utf-8") as file:
            content = Secret(file.read(_MAX_FILE_BYTES))
    except OSError as error:
        raise ConfigError(f"{source}: cannot read {path}: {error.strerror}") from None
    except UnicodeError:  # `>` of Windows PowerShell writes UTF-16
        raise ConfigError(f"{source}: cannot read {path}: save it as UTF-8") from None
    return parse_secrets(content, f"the secret in {path}")


def choose_secrets(
    secret: object, file: object, names: tuple[str, str]
) -> tuple[Secret, ...] | None:
    """Return the secrets from the setting `secret`, or from the file that `file` names.

    `names` are the names of the two settings, for error messages. Returns None if both settings are
    missing or empty.

    Raises:
        ConfigError: both are set, the file cannot be read, or a secret is invalid.
    """
    has_secret, has_file = secret not in (None, ""), file not in (None, "")
    if has_secret and has_file:
        raise ConfigError(f"{names[0]} and {names[1]} are both set: remove one of them")
    if has_file:
        return read_secret_file(file, names[1])
    return parse_secrets(secret, names[0]) if has_secret else None


@dataclass(frozen=True, kw_only=True)
class SecretTls(TlsConfig):
    """The value of `Config.tls` with a secret. The certificates exist only in memory.

    The certificates contain no machine names, because each program with the secret could issue a
    certificate for any name. There are no files and no settings of the user, so the checks of
    `TlsConfig` find no problem.

    Attributes:
        secrets: the program issues its certificate with the first secret, and accepts certificates
            from all of them.
        hosts: host names and IP addresses for the certificate of a node. Generated stubs need them.
    """

    secrets: tuple[Secret, ...] = field(repr=False)
    hosts: tuple[str, ...] = ()
    server_name_override: str = ROLE_DOMAINS["member"]
    admin_names: tuple[str, ...] = (f"*.{ROLE_DOMAINS['admin']}",)
    client_names: tuple[str, ...] = (f"*.{ROLE_DOMAINS['client']}",)
    read_only_names: tuple[str, ...] = (f"*.{ROLE_DOMAINS['read-only']}",)

    def __repr__(self) -> str:
        return "<certificates from the secret>"

    def role_warning(self) -> str:
        return ""

    def problems(self) -> list[str]:
        return []

    def problems_for_node(self) -> list[str]:
        return []
