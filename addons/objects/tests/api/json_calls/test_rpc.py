"""`raftify.StateService` and `raftify-cli call`, with real nodes."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from addons.objects.tests.api.json_calls.kiosk import Kiosk
from raftify import Config, TlsConfig, create_client
from raftify.errors import ConfigError, DeadlineExceeded, PermissionDenied, RejectEntry
from raftify.transport.connection.authority import Authority
from raftify_objects import Node
from raftify_objects.api import state_service_pb2 as pb
from raftify_objects.api.json_calls import JsonCommands, read_json
from raftify_objects.host.extension import calls_of
from raftify_objects.host.grpc_services import GrpcCall, GrpcMethod
from raftify_objects.server.node import ServedNode
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]
with_children = pytest.mark.skipif(sys.platform == "win32", reason="no child processes")


class Stub:
    """A client that has only gRPC and the messages. `certificate` is its directory."""

    def __init__(self, address: str, certificate: Path | None = None) -> None:
        self._address = address
        self._certificate = certificate

    def _channel(self) -> grpc.aio.Channel:
        if self._certificate is None:
            return grpc.aio.insecure_channel(self._address)
        files = (self._certificate / name for name in ("ca.pem", "key.pem", "cert.pem"))
        credentials = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
        return grpc.aio.secure_channel(self._address, credentials)

    async def send(self, method: str, data: bytes, timeout: float = 60) -> bytes:
        async with self._channel() as channel:
            path = f"/raftify.StateService/{method}"
            send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(path)
            return await send(data, timeout=timeout)

    async def call(self, name: str, arguments: object, timeout: float = 60, **fields: Any) -> Any:
        text = arguments if isinstance(arguments, str) else json.dumps(arguments)
        request = pb.CallRequest(name=name, arguments=text, **fields)
        response = await self.send("Call", request.SerializeToString(), timeout)
        return json.loads(pb.CallResponse.FromString(response).result)

    async def fail(self, name: str, arguments: object, **fields: Any) -> tuple[str, pb.CallError]:
        """Return the status with its message, and the error in its details."""
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await self.call(name, arguments, **fields)
        error = caught.value
        details = dict(error.trailing_metadata())["grpc-status-details-bin"]
        failure = pb.CallFailure.FromString(details)
        assert (failure.code, failure.message) == (error.code().value[0], error.details())
        return f"{error.code().name}: {error.details()}", failure.details[0].value


async def test_each_error_has_a_status_and_says_whether_the_call_had_an_effect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = free_address()
    stub = Stub(address)
    async with Node(Kiosk, address=address, cluster=address, data_dir=tmp_path) as node:
        await node.ready()
        assert await stub.call("deliver", {"item": "tea", "count": 2}, key="k") == 2
        assert await stub.call("count", {"item": "tea"}) == 2
        status, error = await stub.fail("sell", {"item": "tea", "count": 3})
        assert status.startswith("FAILED_PRECONDITION: Kiosk.sell raised SoldOut: only 2 left")
        assert (error.kind, error.bases[0], error.is_declared) == ("SoldOut", "LookupError", True)
        assert json.loads(error.data)["attributes"] == {"item": "tea", "left": 2}
        refused: list[tuple[str, dict[str, object], str, str]] = [
            ("deliver", {"item": 1}, "INVALID_ARGUMENT: invalid argument `item`", "ConfigError"),
            ("deliver", {"item": "a" * 5_000_000}, "INVALID_ARGUMENT", "ProposalTooLarge"),
            ("deliver", {"item": "cake"}, "FAILED_PRECONDITION", "KeyReused"),
            ("x" * 100_000, {}, "NOT_FOUND", "UnsupportedCommand"),
            ("write_off", {"item": "tea"}, "PERMISSION_DENIED", "PermissionDenied"),
            ("repeat", {"text": "\0", "times": 1_500_000}, "INTERNAL: the response", "QueryFailed"),
        ]
        for name, arguments, start, kind in refused:
            status, error = await stub.fail(name, arguments, key="k")
            assert status.startswith(start)
            assert kind != "ProposalTooLarge" or "The largest argument is `item`" in status
            assert (error.kind, error.had_no_effect, error.is_declared) == (kind, True, False)
        # With this data in the metadata, the client would lose the whole status.
        _, error = await stub.fail("give_up", {"reason": "é" * 9000})
        assert (error.kind, error.data, error.had_no_effect) == ("SoldOut", "", True)
        with pytest.raises(grpc.aio.AioRpcError, match="INVALID_ARGUMENT"):
            await stub.send("Call", b"\xff")
        async with create_client(address) as client:
            with pytest.raises(RejectEntry, match=r"raftify\.StateService/Call"):
                await client.propose(b"a")

        timeouts: list[float] = []

        async def time_out(*arguments: Any) -> None:
            timeouts.append(arguments[-1])
            raise DeadlineExceeded("no result")

        monkeypatch.setattr(JsonCommands, "call", time_out)
        status, error = await stub.fail("deliver", {}, timeout=500)
        assert (status, error.had_no_effect) == ("DEADLINE_EXCEEDED: no result", False)
        assert 400 < timeouts[0] < 510  # gRPC rounds the deadline up


async def test_a_program_can_serve_its_own_methods_beside_those_of_its_class(
    tmp_path: Path,
) -> None:
    address = free_address()
    stub = Stub(address)
    started = {name: asyncio.Event() for name in ("Short", "Long")}
    may_answer = asyncio.Event()

    async def answer(name: str, _call: GrpcCall, data: bytes) -> bytes:
        started[name].set()
        await may_answer.wait()
        return data

    def methods(name: str) -> dict[str, GrpcMethod]:
        method = GrpcMethod(partial(answer, name), is_short=name == "Short")
        return {f"/raftify.StateService/{name}": method}

    async with Node(Kiosk, address=address, cluster=address, data_dir=tmp_path) as node:
        await node.ready()
        router = calls_of(node.raft).services()
        async with router.serve(methods("Short")):
            async with router.serve(methods("Long")):
                calls = {name: asyncio.create_task(stub.send(name, b"a")) for name in started}
                for event in started.values():
                    await event.wait()
                with pytest.raises(ConfigError, match="Long already"):
                    await router.serve(methods("Long")).__aenter__()
            with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
                await calls["Long"]
            may_answer.set()
            assert await calls["Short"] == b"a"
        assert await stub.call("count", {"item": "tea"}) == 0


@pytest.mark.parametrize("kind", [Node, pytest.param(ServedNode, marks=with_children)])
async def test_a_json_call_has_the_role_of_its_certificate_on_each_member(
    tmp_path: Path, kind: type[Node[Kiosk]]
) -> None:
    addresses = [free_address(), free_address()]
    authority = Authority.create(tmp_path / "certs")
    machines = [authority.issue(name, "member", hosts=["127.0.0.1"]) for name in ("one", "two")]
    certificates = {role: authority.issue(role, role) for role in ("read-only", "client", "admin")}
    first, second = (
        kind(
            Kiosk,
            address=address,
            cluster=addresses,
            data_dir=tmp_path / machine.name,
            config=Config(tls=TlsConfig(directory=machine)),
        )
        for address, machine in zip(addresses, machines, strict=True)
    )
    async with first, second:
        await first.ready()
        await second.ready()
        follower = addresses[first.raft.is_leader()]
        reader, client, admin = (Stub(follower, each) for each in certificates.values())
        tea = {"item": "tea"}
        if kind is Node:
            for stub, name in ((client, "deliver"), (client, "count"), (reader, "count")):
                _, error = await stub.fail(name, tea)
                assert (error.kind, error.had_no_effect) == ("PermissionDenied", True)
            # `raftify-cli call` does not use the RPC.
            config = Config(tls=TlsConfig(directory=certificates["client"]))
            async with create_client(addresses, config=config) as tool:
                with pytest.raises(PermissionDenied, match="raftify-cli serve"):
                    await read_json(tool, "count", json.dumps(tea), 60)
        assert await (admin if kind is Node else client).call("deliver", tea) == 1
        assert await (admin if kind is Node else reader).call("count", tea) == 1
        for stub, name, is_administrator in (
            (reader, "deliver", False),
            (client, "write_off", False),
            (client, "write_off", True),
            (admin, "write_off", False),
        ):
            _, error = await stub.fail(name, tea, administrator=is_administrator)
            assert (error.kind, error.had_no_effect) == ("PermissionDenied", True)
        assert await admin.call("write_off", tea, administrator=True) == 1
        # A follower may not know yet that the machine of a member certificate was removed.
        _, error = await Stub(follower, machines[0]).fail("deliver", tea)
        assert error.kind == "NotLeader"
        methods = pb.ListMethodsResponse.FromString(await reader.send("ListMethods", b"")).methods
        assert [method.name for method in methods if method.is_internal] == ["write_off"]


@with_children
async def test_the_command_line_and_validators_in_child_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = free_address()
    monkeypatch.setenv("RAFTIFY_ADDRESS", address)
    node = ServedNode(Kiosk, address=address, cluster=address, data_dir=tmp_path)
    async with node, CliProcess() as cli:
        await node.ready()
        _, listing, _ = await cli.run("call", address)
        assert listing.splitlines()[:3] == [
            "command  deliver(item: str, count: int = 1) -> int",
            "           Add items to the stock.",
            "command  sell(item: str, count: int) -> None, raises LookupError",
        ]
        assert "internal write_off(item: str) -> int\n" in listing
        tea = '{"item": "tea"}'
        assert await cli.run("call", address, "deliver", tea, "--idempotency-key=a") == (
            0,
            "1\n",
            "",
        )
        assert await cli.run("call", "deliver", tea, "--idempotency-key=a") == (0, "1\n", "")
        assert await cli.run("call", "count", tea) == (0, "1\n", "")
        code, output, _ = await cli.run("call", "sell", '{"item": "a", "count": 1}', "--json")
        assert (code, json.loads(output)["kind"]) == (3, "SoldOut")
        assert await cli.run("call", "write_off", tea) == (0, "1\n", "")
        assert (await cli.run("call", "write_off", tea))[0] == 1
        assert (await cli.run("call", "unknown"))[0] == 2
        offer = '{"item": "a", "price": -1}'
        for name, arguments in (
            ("offer", f'{{"offers": [{offer}]}}'),
            ("check_offer", f'{{"offer": {offer}}}'),
        ):
            code, _, error = await cli.run("call", name, arguments)
            assert code == 2
            assert "the price is negative (process" in error
            assert f"(process {os.getpid()})" not in error


@with_children
async def test_invalid_deep_huge_and_slow_json_fails_alone_under_serve(tmp_path: Path) -> None:
    address = free_address()
    stub = Stub(address)
    values = ("[1,]", "5", "[" * 500 + "]" * 500, "[" * 100_000, "[" + "1," * 300_000 + "1]")
    tree = '{"inner":' * 90 + "null" + ',"side":"right"}' * 90
    async with ServedNode(Kiosk, address=address, cluster=address, data_dir=tmp_path) as node:
        await node.ready()
        for value in values:
            for name in ("deliver", "count"):
                status, error = await stub.fail(name, f'{{"item": {value}}}')
                assert status.startswith("INVALID_ARGUMENT: invalid argument `item`")
                assert error.had_no_effect
        (_, error), count = await asyncio.gather(
            stub.fail("plant", f'{{"tree": {tree}}}'), stub.call("deliver", {"item": "tea"})
        )
        assert (error.kind, error.had_no_effect, count) == ("CommandFailed", True, 1)
        assert await stub.call("deliver", {"item": "tea"}) == 2
