"""Links between network namespaces that delay and drop IP packets, also without netem.

The packets of such a link pass this process through TUN devices. The kernels at both ends run real
TCP, with its retransmissions and timeouts. All other links stay on the bridge.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import random
import socket
import struct
from contextlib import suppress

from raftify.testing.simulation import LinkConditions
from tests.robustness.chaos.namespaces import NamespaceNetwork, run

TUN = "/dev/net/tun"
#: From linux/if_tun.h: TUNSETIFF, and IFF_TUN | IFF_NO_PI.
_CREATE, _IP_PACKETS = 0x400454CA, 0x1001


class PacketNetwork(NamespaceNetwork):
    def __init__(self) -> None:
        super().__init__()
        self._hosts: dict[str, str] = {}
        self._devices: dict[str, int] = {}
        #: By the source and target addresses, as they are in the header of a packet.
        self._links: dict[bytes, tuple[str, LinkConditions]] = {}

    async def attach(self, name: str) -> str:
        address = await super().attach(name)
        self._hosts[name] = address.partition(":")[0]
        device = self._devices[name] = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, _CREATE, struct.pack("16sH22x", name.encode(), _IP_PACKETS))
        await run("ip", "link", "set", name, "netns", name, "up")
        asyncio.get_running_loop().add_reader(device, self._forward, device)
        return address

    async def detach(self, name: str) -> None:
        if (device := self._devices.pop(name, None)) is not None:
            asyncio.get_running_loop().remove_reader(device)
            os.close(device)
        await super().detach(name)

    async def set_link(self, source: str, target: str, conditions: LinkConditions) -> None:
        """Apply `delay`, `loss` and `max_packet_bytes` to one direction."""
        is_new = self._key(source, target) not in self._links
        self._links[self._key(source, target)] = target, conditions
        if is_new:
            self._links[self._key(target, source)] = source, LinkConditions(delay=0)
            for one, other in (source, target), (target, source):
                route = [self._hosts[other], "dev", one, "src", self._hosts[one]]
                await run("ip", "-n", one, "route", "add", *route)

    def _key(self, *names: str) -> bytes:
        return b"".join(socket.inet_aton(self._hosts[name]) for name in names)

    def _forward(self, device: int) -> None:
        packet = os.read(device, 1 << 16)
        if (link := self._links.get(packet[12:20])) is None:
            return  # IPv6
        target, conditions = link
        if not conditions.is_too_large(packet) and random.random() >= conditions.loss:
            asyncio.get_running_loop().call_later(conditions.delay, self._deliver, target, packet)

    def _deliver(self, target: str, packet: bytes) -> None:
        with suppress(KeyError):  # the machine was removed meanwhile
            os.write(self._devices[target], packet)
