"""`raftify-cli secret` and `certs`: create the secret and the certificates of a cluster.

These commands only use local files, and contact no node. A certificate has one of two signers. If
`certs init` has created an authority in `--dir`, that authority signs. Otherwise the secret of the
cluster signs, so that a program can get fewer rights than the secret would give it. Only the
certificates of an authority can be revoked, because nodes with a secret have no revocation list.
"""

from __future__ import annotations

import argparse
import os
from functools import partial
from pathlib import Path

from raftify.cli.options import Commands, add_command, add_group, add_secret_file, secret_option
from raftify.cli.output import print_result
from raftify.errors import ConfigError
from raftify.settings.config import secrets_of_environment
from raftify.settings.tls import ROLE_DOMAINS, Secret, generate_secret


def add_secret(commands: Commands) -> None:
    secret = add_command(
        commands,
        "secret",
        "generate the secret of a cluster",
        _secret,
        details="Give it to each node and client in RAFTIFY_SECRET, or in a file. "
        "Each program that has it has all rights.",
    )
    secret.add_argument(
        "--output",
        type=Path,
        metavar="FILE",
        help="write it to a new file with mode 0600, and do not print it",
    )


def _secret(arguments: argparse.Namespace) -> None:
    secret = str(generate_secret())
    path = arguments.output
    if path is None:
        print_result({"secret": secret}, secret, raw=arguments.raw)
        return
    # The mode "x" replaces no file, because that file can be the only copy of a secret.
    with open(path, "x", encoding="ascii", opener=partial(os.open, mode=0o600)) as file:
        file.write(f"{secret}\n")
    print_result({"file": str(path)}, f"wrote a new secret to {path}", raw=arguments.raw)


def add_certs(commands: Commands) -> None:
    certs = add_group(commands, "certs", "create and revoke TLS certificates")
    init = add_command(certs, "init", "create the certificate authority of a cluster", _init)
    issue = add_command(
        certs,
        "issue",
        "create or renew certificates",
        _issue,
        details="Each name gets a directory for TlsConfig(directory=...) or for --certs. "
        "Without an authority in --dir, the secret of the cluster signs the certificates.",
    )
    revoke = add_command(certs, "revoke", "revoke all certificates of these names", _revoke)
    for command in (issue, revoke):
        command.add_argument(
            "names", nargs="+", metavar="NAME", help="name of a machine, a person or a program"
        )
    issue.add_argument("--role", choices=ROLE_DOMAINS, default="member", help="default: member")
    issue.add_argument("--days", type=int, default=365, help="lifetime (default: 365)")
    issue.add_argument(
        "--host",
        action="append",
        default=[],
        help="host name or IP address of a member, needed only by other gRPC clients; can be given "
        "several times (default: those of the previous certificate)",
    )
    add_secret_file(issue)
    for command in (init, issue, revoke):
        command.add_argument(
            "--dir", type=Path, default=Path("certs"), help="of the authority (default: certs)"
        )


def _init(arguments: argparse.Namespace) -> None:
    from raftify.transport.connection import authority  # noqa: PLC0415 - loads cryptography

    authority.Authority.create(arguments.dir)
    text = f"created an authority in {arguments.dir}; keep this directory secret"
    print_result({"directory": str(arguments.dir)}, text, raw=arguments.raw)


def _default_secrets(directory: Path) -> tuple[Secret, ...] | None:
    """Return the secrets of the environment, unless `directory` has an authority."""
    from raftify.transport.connection import authority  # noqa: PLC0415 - loads cryptography

    return None if authority.has_authority(directory) else secrets_of_environment()


def _issue(arguments: argparse.Namespace) -> None:
    """Issue a certificate for each name, signed by the authority in `--dir` or by the secret."""
    from raftify.transport.connection import authority  # noqa: PLC0415 - loads cryptography

    directory, role = arguments.dir, arguments.role
    secrets = secret_option(arguments) or _default_secrets(directory)
    if secrets and authority.has_authority(directory):
        raise ConfigError(f"{directory} has an authority: omit --secret-file, or use another --dir")
    from_secret = partial(authority.issue_from_secret, secrets or (), directory)
    issue = from_secret if secrets else authority.Authority(directory).issue
    for name in arguments.names:
        path = issue(name, role, days=arguments.days, hosts=arguments.host)
        text = f"created {path}: role {role}, valid for {arguments.days} days"
        print_result({"name": name, "role": role, "directory": str(path)}, text, raw=arguments.raw)


def _revoke(arguments: argparse.Namespace) -> None:
    from raftify.transport.connection import authority  # noqa: PLC0415 - loads cryptography

    issued = [arguments.dir / name for name in arguments.names]
    if any(map(authority.is_from_secret, issued)) or _default_secrets(arguments.dir):
        raise ConfigError(
            "a certificate from a secret cannot be revoked, because the nodes have no revocation "
            "list: change the secret; see docs/operations/security.md"
        )
    signer = authority.Authority(arguments.dir)
    for name in arguments.names:
        path = signer.revoke(name)
        text = f"revoked {name} in {arguments.dir}/*/crl.pem; copy {path} to all nodes and clients"
        print_result({"name": name, "crl": str(path)}, text, raw=arguments.raw)
