"""KvClient with a fake node that returns predefined responses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from examples.kvstore.client import KvClient, KvOutcomeUnknown, KvRejected, KvUnavailable
from examples.kvstore.responses import LEADER_HEADER
from tests.support.ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.real]

SESSION = (200, {"session": 7})
WRITTEN = (200, {"value": "v"})
TIMEOUT = (504, {"error": "DeadlineExceeded", "message": "too late"})
NO_LEADER = (503, {"error": "NoLeader", "message": "no leader"})
EXPIRED = (409, {"error": "SessionExpired", "message": "session 7 is not known"})


class Node:
    """Returns the responses in `script`, and repeats the last one. Records the requests."""

    def __init__(self) -> None:
        self.script: list[tuple[int, Any]] = []
        self.requests: list[tuple[str, Any]] = []
        self.leader = ""
        self.address = ""

    async def respond(self, request: web.Request) -> web.Response:
        self.requests.append(
            (request.path, await request.json() if request.can_read_body else None)
        )
        status, body = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if body is None:
            assert request.transport is not None
            request.transport.close()  # as if the node was killed
        return web.json_response(body, status=status, headers={LEADER_HEADER: self.leader})

    def writes(self) -> list[tuple[int, int]]:
        """Return the session and the number of each received write."""
        return [(body["session"], body["seq"]) for path, body in self.requests if path == "/write"]


@asynccontextmanager
async def node(*script: tuple[int, Any]) -> AsyncIterator[Node]:
    one = Node()
    one.script = list(script)
    app = web.Application()
    app.router.add_route("*", "/{path}", one.respond)
    async with TestServer(app) as server:
        one.address = f"{server.host}:{server.port}"
        yield one


@pytest.mark.parametrize("failure", [TIMEOUT, NO_LEADER, (0, None)], ids=["504", "503", "broken"])
async def test_a_write_is_retried_with_the_same_number(failure: tuple[int, Any]) -> None:
    async with (
        node(SESSION, failure, failure, WRITTEN) as one,
        KvClient([one.address], timeout=30) as client,
    ):
        await client.set("k", "v")
        await client.set("k", "v")
        assert one.writes() == [(7, 1), (7, 1), (7, 1), (7, 2)]


async def test_the_number_of_a_failed_write_is_not_reused() -> None:
    """The failed write may still be applied. The next write would then count as its repetition."""
    async with node(SESSION, TIMEOUT) as one, KvClient([one.address], timeout=30) as client:
        with pytest.raises(KvOutcomeUnknown):
            await client.set("k", "v", timeout=0.5)
        one.script = [WRITTEN]
        await client.set("k", "w")
        assert set(one.writes()) == {(7, 1), (7, 2)}


async def test_the_outcome_is_unknown_only_if_a_mutation_may_have_been_applied() -> None:
    async with node(SESSION, NO_LEADER) as one, KvClient([one.address]) as client:
        with pytest.raises(KvUnavailable):
            await client.set("k", "v", timeout=0.3)
        one.script = [TIMEOUT]
        with pytest.raises(KvUnavailable):
            await client.read("k", timeout=0.3)  # a read has no effect
        with pytest.raises(KvOutcomeUnknown):
            await client.change_membership([1], timeout=0.3)
        one.script = [(500, {"error": "StateMachineError", "message": "broken"})]
        with pytest.raises(KvOutcomeUnknown):
            await client.set("k", "v", timeout=0.3)
    async with KvClient([f"127.0.0.1:{free_ports(1)[0]}"]) as client:
        with pytest.raises(KvUnavailable):
            await client.change_membership([1], timeout=0.3)


async def test_an_expired_session_is_replaced_unless_the_outcome_is_unknown() -> None:
    async with (
        node(SESSION, EXPIRED, (200, {"session": 8}), WRITTEN) as one,
        KvClient([one.address], timeout=30) as client,
    ):
        await client.set("k", "v")
        assert one.writes() == [(7, 1), (8, 1)]
        one.script = [TIMEOUT, EXPIRED]
        with pytest.raises(KvOutcomeUnknown, match="SessionExpired"):
            await client.set("k", "v")
        one.script = [(200, {"session": 9}), WRITTEN]
        await client.set("k", "v")
        assert one.writes()[-1] == (9, 1)


async def test_a_rejected_request_is_not_retried() -> None:
    rejection = (400, {"error": "BadRequest", "message": "invalid"})
    async with node(rejection) as one, KvClient([one.address]) as client:
        with pytest.raises(KvRejected, match=r"BadRequest.*invalid") as caught:
            await client.transfer_leader(2)
        assert (caught.value.status, caught.value.kind) == (400, "BadRequest")
        assert one.requests == [("/transfer-leader", 2)]


async def test_requests_are_sent_to_the_known_leader_until_it_fails() -> None:
    async with node((200, "old")) as follower, node((200, "new")) as leader:
        follower.leader = leader.leader = leader.address
        dead = f"127.0.0.1:{free_ports(1)[0]}"
        async with KvClient([dead, follower.address], timeout=30) as client:
            assert await client.read("k") == "old"
            assert client.leader == leader.address
            assert [await client.read("k") for _ in range(3)] == ["new"] * 3
            leader.script = [NO_LEADER, (200, "again")]
            leader.leader = follower.leader = ""
            assert await client.read("k") in ("old", "again")
            assert client.leader == ""


async def test_a_client_without_addresses_is_an_error() -> None:
    with pytest.raises(ValueError, match="address"):
        KvClient([])
