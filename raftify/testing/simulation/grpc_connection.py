"""One connection of gRPC over the simulated network. All calls of a channel share it.

The packets of each direction arrive once and in order, as with TCP. A cut link stalls its
direction. If the cut ends soon, the waiting packets arrive late. Otherwise, or after a packet was
lost at random, each end gives up after its own timeout. The end of a process closes its
connections, which the other end learns from a last packet.

Example: node 2 forwards two proposals to its leader, node 1. The link is cut before the results
arrive. A second or two later, node 2 gives up the connection. Its calls end with UNAVAILABLE, and
`ProposalStream` fails both proposals with OutcomeUnknown.

There are no keepalive pings. So a connection without traffic survives a cut link, and a connection
to a frozen process stays open. The calls on it end by their deadlines.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from raftify.testing.simulation.network import (
    RETRANSMIT_SECONDS,
    Flow,
    Host,
    Port,
    SimulatedNetwork,
)
from raftify.testing.simulation.trace import Delivered

#: Minimum and maximum seconds until an end gives up a stalled connection. gRPC waits longer, but
#: then few faults of a run would break a connection.
_GIVE_UP_SECONDS: Final = (1.0, 2.0)


class _Packet(NamedTuple):
    number: int
    data: bytes
    arrive: Callable[[], None]


class Connection:
    """An established connection from the process or the client `source` to `port`."""

    def __init__(self, network: SimulatedNetwork, source: Host, port: Port) -> None:
        self.port = port
        self.caller = End(network, source, port.name)
        self.server = End(network, port.host, source.name)
        self.caller.other, self.server.other = self.server, self.caller
        source.on_exit[self.caller.close] = None
        self.caller.on_closed[lambda: source.on_exit.pop(self.caller.close)] = None
        key = network.add_close_callback(port, self.server.close)
        self.server.on_closed[lambda: port.on_close.pop(key, None)] = None


class End:
    """One end of a connection. It sends packets to the end `other`.

    Attributes:
        on_closed: an ordered set of the functions that are called when this end closes.
    """

    other: End

    def __init__(self, network: SimulatedNetwork, host: Host, other_name: str) -> None:
        self.network = network
        self.host = host
        self.is_open = True
        self.on_closed: dict[Callable[[], object], None] = {}
        self._link = network.link(host.name, other_name)
        self._flow = Flow()
        #: The packets that wait during a stall, and those on their way to `other`.
        self._waiting: deque[_Packet] = deque()
        self._in_transit: deque[_Packet] = deque()
        #: The timers with which both ends give up during a stall.
        self._timeouts: list[asyncio.TimerHandle] = []

    def send(
        self, what: str, data: bytes, arrive: Callable[[], None], *, is_reliable: bool = False
    ) -> None:
        """Call `arrive` in the process of the other end, after the transmission of `data`.

        Args:
            what: describes the packet in the trace.
            is_reliable: `LinkConditions.loss` does not apply to the packet.
        """
        network = self.network
        source, target = self.host.name, self.other.host.name
        # A closed loop runs the `finally` blocks of open calls, in no particular order.
        if not self.is_open or network.loop.is_closed():
            return
        packet = _Packet(network.record_sent(source, target, what, data), data, arrive)
        if self._waiting:
            self._waiting.append(packet)
        elif why := self._link.blocks(data):
            self._stall(packet, why)
            network.loop.schedule(None, RETRANSMIT_SECONDS, self._retransmit)
        elif not is_reliable and network.draw(self._link.conditions.loss):
            self._stall(packet, "loss")
        else:
            self._transmit(packet)

    def _stall(self, packet: _Packet, why: str) -> None:
        network = self.network
        network.record_lost(self.host.name, self.other.host.name, packet.number, why)
        self._waiting.append(packet)
        for end in (self, self.other):
            timeout = network.random.uniform(*_GIVE_UP_SECONDS)
            self._timeouts.append(network.loop.schedule(end.host.process, timeout, end.close))
            network.stalled_until = max(network.stalled_until, network.loop.now + timeout)

    def _retransmit(self) -> None:
        """End the stall if the link works again.

        The kernel does that also for a frozen process, and after `close`. So a request can arrive
        after its caller has given up.
        """
        if not self.other.is_open:
            return
        if any(self._link.blocks(packet.data) for packet in self._waiting):
            self.network.loop.schedule(None, RETRANSMIT_SECONDS, self._retransmit)
            return
        while self._timeouts:
            self._timeouts.pop().cancel()
        while self._waiting:
            self._transmit(self._waiting.popleft())

    def _transmit(self, packet: _Packet) -> None:
        network = self.network
        self._in_transit.append(packet)
        delay = self._link.delay_for(self._flow, network.loop.now, len(packet.data), network.random)
        network.loop.schedule(self.other.host.process, delay, self._deliver_oldest)

    def close(self) -> None:
        """Close this end. The other end closes when it has received the earlier packets."""
        self.send("disconnect", b"", self.other._shut, is_reliable=True)
        self._shut()

    def _shut(self) -> None:
        """Close this end without a packet."""
        self.is_open = False
        callbacks, self.on_closed = self.on_closed, {}
        for callback in callbacks:
            callback()

    def _deliver_oldest(self) -> None:
        # A link that reorders can end a later delay first. The connection keeps its order anyway.
        number, _, arrive = self._in_transit.popleft()
        network = self.network
        source, target = self.host.name, self.other.host.name
        if self.other.is_open:
            network.trace.add(Delivered(network.loop.now, source, target, number))
            arrive()
        else:
            network.record_lost(source, target, number, "closed")
