"""An effect charges orders at an HTTP server, which loses responses, while leaders are killed."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from addons.objects.tests.server.cluster import MEMBERS, TIMEOUT, three_processes
from addons.objects.tests.server.ledger import Ledger
from raftify_objects import EffectFailure, Table, command, context, effect, query

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(300)]

KILLS = 3
ORDERS_FOR_EACH_KILL = 20


@effect(timeout=TIMEOUT)
def charge_order(order: int) -> str:
    with closing(HTTPConnection("127.0.0.1", int(os.environ["PROVIDER_PORT"]))) as provider:
        provider.request("POST", f"/{order}", headers={"Idempotency-Key": context().key})
        return provider.getresponse().read().decode()


class Checkout(Ledger):
    receipts: Table[int, list[str]]

    @command
    def order(self, order: int) -> None:
        context().schedule(None, charge_order, order).then(Checkout.paid, order)

    @command
    def paid(self, outcome: str | EffectFailure, order: int) -> None:
        self.receipts.setdefault(order, []).append(str(outcome))

    @query
    def all_receipts(self) -> dict[int, list[str]]:
        return dict(self.receipts.items())


class Provider:
    """Charges once for each key. It loses the first response for each third order.

    Attributes:
        receipts: of the charges, for each order.
        is_held: is set when a charge is made whose response waits for `may_answer`.
    """

    def __init__(self) -> None:
        self.receipts: dict[int, list[str]] = {}
        self.requests: Counter[int] = Counter()
        self.may_answer, self.is_held = asyncio.Event(), asyncio.Event()
        self._answers: dict[str, str] = {}

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            request, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().splitlines()
            order = int(request.split()[1][1:])
            key = dict(line.split(": ") for line in lines)["Idempotency-Key"]
            self.requests[order] += 1
            if key not in self._answers:
                self._answers[key] = f"receipt {len(self._answers)}"
                self.receipts.setdefault(order, []).append(self._answers[key])
                if order % 3 == 0 and self.requests[order] == 1:
                    return
            if not self.may_answer.is_set():
                self.is_held.set()
                await self.may_answer.wait()
            writer.write(f"HTTP/1.0 200 OK\r\n\r\n{self._answers[key]}".encode())


async def test_each_order_is_charged_exactly_once(tmp_path: Path) -> None:
    provider, orders = Provider(), range(KILLS * ORDERS_FOR_EACH_KILL)
    server = await asyncio.start_server(provider.serve, "127.0.0.1")
    async with server, three_processes(Checkout, tmp_path) as cluster:
        for environment in cluster.environments:
            environment["PROVIDER_PORT"] = str(server.sockets[0].getsockname()[1])
        await cluster.start(*MEMBERS)

        async def place(order: int) -> None:
            for _ in range(2):  # the customer clicks twice
                await cluster.client.with_options(key=f"order {order}").call(Checkout.order, order)

        for kill in range(KILLS):
            leader = await cluster.leader()
            provider.may_answer.clear()
            provider.is_held.clear()
            placing = asyncio.gather(
                *map(place, orders[kill * ORDERS_FOR_EACH_KILL :][:ORDERS_FOR_EACH_KILL])
            )
            await provider.is_held.wait()
            await cluster.kill(leader)
            provider.may_answer.set()
            await asyncio.gather(placing, cluster.start(leader))

        async with asyncio.timeout(2 * TIMEOUT):
            while len(await cluster.client.read(Checkout.all_receipts)) < len(orders):  # noqa: ASYNC110 - other processes
                await asyncio.sleep(0.1)
        assert await cluster.agreed(Checkout.all_receipts) == provider.receipts
    assert [len(provider.receipts[order]) for order in orders] == [1] * len(orders)
    assert sum(provider.requests[order] > 1 for order in orders if order % 3) >= 1
