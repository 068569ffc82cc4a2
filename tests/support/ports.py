"""Ports on the loopback interface for nodes that are restarted at the same address.

If the kernel selects a port (bind to port 0), it can assign the port again while the node is down:
to any connection, or to a test of another worker (`pytest -n`). Therefore these ports are below the
range of the kernel, and each worker has its own range.
"""

from __future__ import annotations

import os
import socket
from itertools import cycle, islice
from random import SystemRandom
from typing import Final

#: Ephemeral ports start at 32768 on Linux, and at 49152 on other systems.
_LOW: Final = 12_000
_PORTS_PER_WORKER, _WORKERS = 2_000, 10


def port_range(worker: str) -> range:
    """Return the ports of a pytest-xdist worker ("gw0", "gw1", ...), or "" without workers."""
    number = int(worker.removeprefix("gw")) % _WORKERS if worker else _WORKERS - 1
    low = _LOW + number * _PORTS_PER_WORKER
    return range(low, low + _PORTS_PER_WORKER)


_RANGE: Final = port_range(os.environ.get("PYTEST_XDIST_WORKER", ""))
#: In random order. A port is reused only after all others. SystemRandom is used because tests seed
#: the global random generator.
_ports: Final = cycle(SystemRandom().sample(_RANGE, _PORTS_PER_WORKER))


def free_port() -> int:
    """Return a free port that this process has not used recently.

    Raises:
        RuntimeError: all ports are in use.
    """
    for port in islice(_ports, _PORTS_PER_WORKER):
        if _is_free(port):
            return port
    raise RuntimeError(f"no port from {_RANGE.start} to {_RANGE.stop - 1} is free")


def free_ports(count: int) -> list[int]:
    """Return `count` different free ports."""
    return [free_port() for _ in range(count)]


def free_port_pair(distance: int) -> tuple[int, int]:
    """Return two free ports, of which the second is higher by `distance`."""
    for port in islice(_ports, _PORTS_PER_WORKER):
        second = port + distance
        if second in _RANGE and _is_free(port) and _is_free(second):
            return port, second
    raise RuntimeError(f"no two ports with the distance {distance} are free")


def free_address() -> str:
    """Return a free address in the form host:port."""
    return f"127.0.0.1:{free_port()}"


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # Like a server, ignore closed connections in the state TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
