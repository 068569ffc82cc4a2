"""The calls to the operating system with which `watcher.py` limits the memory that clients occupy.

The watcher must measure what a client has sent, and must be able to disconnect it. gRPC for Python
can neither close a connection nor report the size of its buffers, and it does not expose its
sockets (decision 42). This module decides nothing and closes no connection; the watcher does both.

- `connected_sockets` searches the open files of the process for the connections at the node's
  ports. It finds only non-blocking sockets, such as those of gRPC and asyncio, and none on Windows.
  `address_of` converts gRPC's name of a caller to the address that this search yields.
- `received_bytes` and `resident_bytes` measure the bytes that a socket has received, and the memory
  of the process. Both return 0 except on Linux.
- `free_memory` runs the garbage collector, unless the program has disabled it. With glibc, it also
  returns unused memory to the operating system.
"""

from __future__ import annotations

import gc
import os
import socket
import stat
import sys
from collections.abc import Container, Iterator
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

#: The position of `tcpi_bytes_received` in Linux's `struct tcp_info`.
_RECEIVED: Final = slice(128, 136)
#: With this flag, Python does not change the blocking mode of a socket that it wraps.
_TYPE: Final = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)


def address_of(peer: str) -> tuple[str, str]:
    """Return the host and the port in gRPC's name of a peer, such as "ipv4:10.0.0.1:5000"."""
    host, _, port = unquote(peer).partition(":")[2].rpartition(":")
    return _plain(host.strip("[]")), port


def _plain(host: str) -> str:
    """Remove the IPv6 prefix of an IPv4 address, and the zone, so that hosts can be compared."""
    return host.removeprefix("::ffff:").partition("%")[0]


def connected_sockets(ports: Container[int]) -> Iterator[tuple[tuple[str, str], socket.socket]]:
    """Yield each connected, non-blocking socket at the local `ports`, with its remote address.

    Each socket is a duplicate that is closed when the iteration continues. On Windows, the function
    yields nothing.

    The address of the other end alone does not identify a socket of the node. A remote host can use
    the same source port for a connection to another port of the embedding program.
    """
    if sys.platform == "win32":
        return
    names: list[str] = []
    with suppress(OSError):
        names = os.listdir("/dev/fd")  # noqa: PTH208 - the names are numbers
    for number in map(int, names):
        # Another thread can close a file and reuse its number at any time. `fromfd` makes a
        # duplicate, which remains the same socket between the check and its use.
        with suppress(OSError):
            # A blocking socket belongs to the embedding program. It is skipped, because `fromfd`
            # could change its mode on systems other than Linux.
            if stat.S_ISSOCK(os.fstat(number).st_mode) and not os.get_blocking(number):
                with socket.fromfd(number, socket.AF_INET6, _TYPE) as found:
                    peer = found.getpeername()
                    if isinstance(peer, tuple) and found.getsockname()[1] in ports:
                        yield (_plain(str(peer[0])), str(peer[1])), found


def received_bytes(connection: socket.socket) -> int:
    """Return the bytes that have arrived since the connection was opened; 0 except on Linux."""
    with suppress(OSError, AttributeError):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.stop)
        return int.from_bytes(info[_RECEIVED], sys.byteorder)
    return 0


def free_memory() -> None:
    """Free reference cycles. Let glibc return its unused memory, which it otherwise keeps."""
    if gc.isenabled():
        gc.collect()
    with suppress(ImportError, AttributeError, OSError, TypeError):  # another C library
        import ctypes  # noqa: PLC0415 - few programs need it

        ctypes.CDLL(None).malloc_trim(0)


def resident_bytes() -> int:
    """Return the bytes of the process in RAM, without mapped files; 0 except on Linux."""
    if sys.platform == "win32":
        return 0
    with suppress(OSError), open("/proc/self/statm", "rb", buffering=0) as file:  # noqa: PTH123
        _, resident, shared, *_ = file.read().split()
        return (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")
    return 0
