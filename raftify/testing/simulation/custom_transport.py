"""A custom transport on a `SimulatedNetwork`.

Nodes and clients run the real code of `transport/custom`. This module has only the two parts
that a program writes: the function that sends a request, and the route that receives it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from raftify.concurrency.tasks import settle
from raftify.config import Config
from raftify.core.types import Message
from raftify.errors import PeerUnreachable
from raftify.testing.simulation.network import ConnectionBroken, Host, Port, SimulatedNetwork
from raftify.transport.custom.call import Network
from raftify.transport.custom.signatures import SIGNATURE_BYTES
from raftify.transport.custom.transport import CustomTransport
from raftify.transport.interface import PeerApi
from raftify.wire import raft_service_pb2 as pb

#: It is constant, because the trace has a checksum of each packet.
_SECRET: Final = "raftify_secret_aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaagm2d2"  # noqa: S105


def with_secret(config: Config) -> Config:
    """Return `config` with the secret of all simulations."""
    return replace(config, secret=_SECRET)


def network_of(network: SimulatedNetwork, source: Host) -> Network:
    """Return the function with which the node or client `source` sends its requests."""
    return partial(_send, network, source)


async def _send(network: SimulatedNetwork, source: Host, address: str, request: bytes) -> bytes:
    def serve(port: Port, data: bytes, reply: Callable[[bytes], None]) -> None:
        port.service.serve(network.maybe_corrupt(source.name, port.name, data), reply)

    step = pb.NetworkRequest.FromString(request[SIGNATURE_BYTES:])
    what = step.method or f"step {step.step}"
    try:
        response: bytes = await network.request(
            source, address, request, what, serve, lambda _: "done"
        )
    except ConnectionBroken as error:
        if error.sent:
            raise
        raise PeerUnreachable(str(error)) from None
    return response


class SimulatedProgram(CustomTransport):
    """Adds the program's server to the transport. It has the arguments of `SimulatedTransport`."""

    def __init__(
        self,
        network: SimulatedNetwork,
        host: Host,
        address: str,
        config: Config,
        random: Random,
        on_send: Callable[[Message], None],
        logger: logging.Logger,
    ) -> None:
        super().__init__(network_of(network, host), with_secret(config), logger, random)
        self._simulated = network
        self._host = host
        self._address = address
        self._on_send = on_send
        self._port: Port | None = None
        #: The running requests. A dict, because it keeps the order of insertion.
        self._routes: dict[asyncio.Task[None], None] = {}

    async def start(self, service: PeerApi) -> None:
        await super().start(service)
        self._port = self._simulated.listen(self._address, self._host, self)

    def serve(self, request: bytes, reply: Callable[[bytes], None]) -> None:
        """Run the program's route for one request."""

        async def route() -> None:
            reply(await self.handle(request))

        task = asyncio.create_task(route(), name="route")
        self._routes[task] = None
        task.add_done_callback(self._routes.pop)

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._on_send(message)
        super().send(messages)

    async def resolve(self, address: str) -> Sequence[str]:
        return self._simulated.resolve(address)

    async def stop(self, *, grace: float) -> None:
        await super().stop(grace=grace)
        if self._port is not None:
            self._simulated.close(self._port)
        await settle(*self._routes)
