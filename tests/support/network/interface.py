"""The interface of the network between the machines: block, delay and reset connections.

There are two implementations. In `NamespaceNetwork`, each machine has its own network stack, and
blocked packets are lost. `ProxyNetwork` works on systems without network namespaces.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from itertools import permutations


class Network(ABC):
    """A network of named machines. The address of a machine never changes."""

    #: Description for the report.
    kind: str

    @abstractmethod
    async def open(self) -> None:
        """Create the shared parts of the network."""

    @abstractmethod
    async def close(self) -> None:
        """Remove everything that was created. Can also be called after a failure."""

    @abstractmethod
    async def attach(self, name: str) -> str:
        """Connect a new machine and return its `host:port`."""

    @abstractmethod
    async def detach(self, name: str) -> None:
        """Remove a machine permanently."""

    @abstractmethod
    def prefix(self, name: str) -> list[str]:
        """Return the command prefix that runs a program on the machine."""

    @abstractmethod
    def routes(self, name: str) -> dict[str, str]:
        """Return the addresses at which this machine reaches the others, if they differ."""

    @abstractmethod
    async def cut(self, source: str, target: str) -> None:
        """Drop all data from `source` to `target` until `restore` is called."""

    @abstractmethod
    async def restore(self, source: str, target: str) -> None:
        """Restore the direction from `source` to `target`."""

    @abstractmethod
    async def slow(self, name: str, seconds: float) -> None:
        """Delay all data that a machine sends by `seconds`; 0 removes the delay."""

    @abstractmethod
    async def reset(self, name: str) -> None:
        """Reset the TCP connections of a machine. It can connect again at once."""

    async def cut_both(self, one: str, other: str) -> None:
        await self.cut(one, other)
        await self.cut(other, one)

    async def restore_all(self, names: Iterable[str]) -> None:
        """Restore all links between these machines at full speed."""
        machines = list(names)
        for source, target in permutations(machines, 2):
            await self.restore(source, target)
        for name in machines:
            await self.slow(name, 0)
