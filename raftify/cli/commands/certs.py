"""`raftify-cli certs`: creates and revokes the certificates of a cluster."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_command, add_group
from raftify.cli.output import print_result
from raftify.raft.config.tls import ROLE_DOMAINS

if TYPE_CHECKING:
    from raftify.raft.transport.connection.authority import Authority


def add_certs(commands: Commands) -> None:
    certs = add_group(commands, "certs", "create and revoke TLS certificates")
    init = add_command(certs, "init", "create the certificate authority of a cluster", _init)
    issue = add_command(
        certs,
        "issue",
        "create or renew certificates",
        _issue,
        details="Each name gets a directory for TlsConfig(directory=...) or for --certs.",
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
        "several times",
    )
    for command in (init, issue, revoke):
        command.add_argument(
            "--dir", type=Path, default=Path("certs"), help="of the authority (default: certs)"
        )


def _authority() -> type[Authority]:
    from raftify.raft.transport.connection.authority import Authority  # noqa: PLC0415 - loads cryptography

    return Authority


def _init(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    _authority().create(arguments.dir)
    text = f"created an authority in {arguments.dir}; keep this directory secret"
    print_result({"directory": str(arguments.dir)}, text, raw=arguments.raw)


def _issue(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    authority, role = _authority()(arguments.dir), arguments.role
    for name in arguments.names:
        path = authority.issue(name, role, days=arguments.days, hosts=arguments.host)
        text = f"created {path}: role {role}, valid for {arguments.days} days"
        print_result({"name": name, "role": role, "directory": str(path)}, text, raw=arguments.raw)


def _revoke(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    authority = _authority()(arguments.dir)
    for name in arguments.names:
        path = authority.revoke(name)
        text = f"revoked {name} in {arguments.dir}/*/crl.pem; copy {path} to all nodes and clients"
        print_result({"name": name, "crl": str(path)}, text, raw=arguments.raw)
