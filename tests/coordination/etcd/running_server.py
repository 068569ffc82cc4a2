"""A member with the etcd API in the process of the test."""

from __future__ import annotations

import asyncio
import io
import json
import ssl
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import grpc

from raftify import Config, TlsConfig
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd.server import serve_etcd
from raftify.coordination.member import EmbeddedMember, run_member
from raftify.coordination.store.key_values import KeyValueStore as Store
from raftify.coordination.store.operations import Put
from raftify.raft.transport.connection.authority import Authority
from raftify.raft.transport.connection.tls import channel_credentials
from tests.support.network.etcd_stub import stub
from tests.support.ports import free_address

MIB = 1 << 20


class Server:
    """A node with a gRPC client and an HTTP client."""

    def __init__(self, stack: AsyncExitStack, path: Path) -> None:
        self.stack, self.path = stack, path
        self.address, self.gateway, self.peer_address = (free_address() for _ in range(3))

    async def start(self, cluster: str = "", **settings: Any) -> None:
        enter = self.stack.enter_async_context
        member = EmbeddedMember(
            address=self.address, cluster=[cluster or self.address], data_dir=self.path,
            peer_address=self.peer_address, config=Config(**settings),
        )  # fmt: skip
        self.node = await enter(member.open())
        self.hub = await enter(run_member(self.node))
        self.api = await enter(AsyncExitStack())
        await self.api.enter_async_context(serve_etcd(self.node, self.hub, self.gateway))
        while self.gateway not in await self.node.read(lambda store: [*store.gateways.values()]):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        self.channel = await enter(grpc.aio.insecure_channel(self.address))
        self.http = await enter(aiohttp.ClientSession(f"http://{self.gateway}"))

    async def start_with_tls(self) -> Authority:
        authority = Authority.create(self.path.with_name("certs"))
        await self.start(
            tls=TlsConfig(directory=authority.issue("a", "member", hosts=["127.0.0.1"]))
        )
        return authority

    async def use_certificate(self, directory: Path) -> None:
        tls, enter = TlsConfig(directory=directory), self.stack.enter_async_context
        context = ssl.create_default_context(cafile=tls.ca_cert)
        context.load_cert_chain(tls.cert or "", tls.key)
        connector = aiohttp.TCPConnector(ssl=context)
        self.channel = await enter(grpc.aio.secure_channel(self.address, channel_credentials(tls)))
        self.http = await enter(
            aiohttp.ClientSession(f"https://{self.gateway}", connector=connector)
        )

    def call(self, name: str, *request: object, **options: Any) -> Any:
        return stub(self.channel, name)(*request, **options)

    async def post(self, url: str, body: str = "", **options: Any) -> tuple[int, Any]:
        async with self.http.post(
            f"/v3/{url}", data=io.BytesIO(body.encode()), **options
        ) as response:
            return response.status, json.loads(await response.content.readline())

    async def watch(self, metadata: object = (), **options: Any) -> Any:
        stream = self.call("Watch", metadata=metadata)
        assert not (await create(stream, **options)).canceled
        return stream

    async def put_large(self, count: int) -> None:
        for number in range(count):
            await self.node.call(Store.put, Put(b"%02d" % number, bytes(MIB)))


async def create(stream: Any, **options: Any) -> Any:
    await stream.write(pb.WatchRequest(create_request={"range_end": b"\0", **options}))
    return await stream.read()
