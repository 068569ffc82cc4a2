"""Limits a port without a secret to the node's own user and root. It works only on Linux.

Each user of a machine can connect to a port on loopback. So a node whose directory is private would
still give each user a backup. The kernel knows the owner of the caller's socket, and this module
asks for it with sock_diag(7), as `ss --extended` does.

Example: a node of user 1000 listens on 127.0.0.1:7171, and gets a call from 127.0.0.1:40312. The
socket that connects the second address to the first one belongs to user 1001. The call is refused.

The table /proc/net/tcp has the same data, but each read walks all sockets of the machine.

Invariants:

- A call is refused unless the kernel names an allowed user.
- Only an open socket counts. The kernel can report root as the owner of a closed one, whose
  requests the node may still be reading.
- No result is cached, because another user can get the same port after a connection has ended.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

from raftify.errors import ConfigError, PermissionDenied
from raftify.peers import Address

#: The kernel completes a connection on loopback at once, unless a firewall drops it.
_CONNECT_SECONDS: Final = 1.0
#: Values from the headers of Linux that the module `socket` lacks.
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ANY: Final = b"\xff" * 8
#: `nlmsghdr` (length, type, flags), and `inet_diag_req_v2` (family, protocol, states, both ports,
#: both addresses, cookie).
_REQUEST: Final = struct.Struct("=IHH8x BB2x4s 4s16s16s4x8s")
#: The type in `nlmsghdr`, and both ports, the user and the inode in `inet_diag_msg`.
_RESPONSE: Final = struct.Struct("=4xH10x 4x4s44x 12xII")


def check_local_user(peer: str, listeners: Iterable[Address]) -> None:
    """Raise PermissionDenied unless the caller runs as the user of this process, or as root.

    Args:
        peer: the caller as gRPC names it, such as "ipv4:127.0.0.1:40312".
        listeners: the `IP:port` of each socket on which the call can have arrived.
    """
    caller = Address(unquote(peer).partition(":")[2])
    try:
        users = {user for each in listeners if (user := _owner(caller, each)) is not None}
        observed = f"the caller is user {max(users)}" if users else "the caller's user is unknown"
    except OSError as error:
        users = set()
        observed = f"the kernel does not name the caller's user ({error.strerror})"
    if not users or not users <= {0, os.geteuid()}:
        raise PermissionDenied(
            f"{observed}, but a node without a secret serves only its own user and root. Run the "
            "caller as that user, or give the cluster a secret. To serve all users, start the node "
            "with insecure=True or --insecure. See docs/operations/security.md"
        )


def check_kernel_names_users(own_address: Address) -> None:
    """Raise ConfigError if `check_local_user` would refuse each call to the `IP:port` of a node.

    A kernel without the module for TCP answers as it does for an unknown socket. So this function
    asks about a real connection, on a port of its own.
    """
    host = own_address.host
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with (
            socket.create_server((host.strip("[]"), 0), family=family) as server,
            socket.create_connection(server.getsockname()[:2], _CONNECT_SECONDS) as caller,
        ):
            source, target = (Address(f"{host}:{end.getsockname()[1]}") for end in (caller, server))
            if _owner(source, target) is not None:
                return
        observed = "it finds no socket"
    except OSError as error:
        observed = str(error)
    raise ConfigError(
        f"the kernel does not name the user of a caller (sock_diag: {observed}), so a node without "
        "a secret would refuse each call. Give the cluster a secret. To serve all users of this "
        "machine or sandbox, pass insecure=True or --insecure, or run `export RAFTIFY_INSECURE=1`"
    )


def _owner(source: Address, target: Address) -> int | None:
    """Return the user of the open socket that connects `source` to `target`, if there is one."""
    source_ip, target_ip = source.ip, target.ip
    if source_ip is None or target_ip is None or source_ip.version != target_ip.version:
        return None
    family = socket.AF_INET if source_ip.version == 4 else socket.AF_INET6
    ports = struct.pack("!HH", source.port, target.port)
    request = _REQUEST.pack(
        _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST,
        family, socket.IPPROTO_TCP, _ANY, ports, source_ip.packed, target_ip.packed, _ANY,
    )  # fmt: skip
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)  # the kernel answers during this call, so `recv` need not wait
        response = kernel.recv(_RESPONSE.size, socket.MSG_DONTWAIT)
    # If no socket matches, the response has another type. If a socket listens on the source port,
    # the response describes that one, which has no target port. A closed socket has no inode.
    kind, found_ports, user, inode = _RESPONSE.unpack(response.ljust(_RESPONSE.size, b"\0"))
    return user if kind == _SOCK_DIAG_BY_FAMILY and found_ports == ports and inode else None
