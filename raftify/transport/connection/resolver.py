"""Resolves the host name of a node with the resolver of the system.

gRPC's own resolver reads only /etc/hosts and DNS. A name such as `pi1.local`, which comes from mDNS
or another source of nsswitch.conf, would work for `ping` and for the node's own port, but not for a
channel. gRPC can only be switched to the system's resolver for the whole process. So raftify
resolves the name itself, and gives gRPC the IP addresses.

Invariant: a slow resolver delays only the connection that needs it. It does not occupy the default
executor of the program, and does not delay the exit of the process.
"""

from __future__ import annotations

import socket
from typing import Any

from raftify.concurrency.threads import ThreadWorker
from raftify.peers import Address


async def look_up(host: str) -> list[tuple[Any, ...]]:
    """Return the result of `socket.getaddrinfo` for TCP. Raises like `resolve_target`."""
    thread = ThreadWorker("raftify-resolver", computes=False)
    try:
        return await thread.run(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    except RuntimeError as error:  # Python 3.12 starts no thread after the end of the main one
        raise OSError(0, str(error)) from error
    finally:
        thread.end_thread()


async def resolve_target(address: Address) -> str:
    """Return a target for gRPC with all IP addresses of `address`, in the order of the system.

    Raises:
        OSError, ValueError: the system does not know the name, or cannot ask for it.
    """
    found = await look_up(address.host)
    # A target has one family. gRPC uses IPv4 for a mapped address, also on a machine without IPv6.
    ips = (f"::ffff:{at[0]}" if family == socket.AF_INET else at[0] for family, *_, at in found)
    return "ipv6:" + ",".join(f"[{ip}]:{address.port}" for ip in ips)
