"""A client that finds the leader, retries, and observes a deadline."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, Self

import aiohttp

from examples.kvstore.responses import LEADER_HEADER

#: Maximum duration of one request in seconds. After that, the client tries another node.
REQUEST_TIMEOUT: Final = 5.0
#: The delay between two attempts doubles from the first value to the second, in seconds.
MIN_DELAY: Final = 0.05
MAX_DELAY: Final = 0.5
#: Seconds that a further attempt needs. If it timed out, the outcome would become unknown.
MIN_ATTEMPT: Final = 0.2
#: Number of known addresses. The client adds the addresses of leaders that responses contain.
MAX_ADDRESSES: Final = 16


class KvError(Exception):
    """Base class of the client's errors."""


class KvUnavailable(KvError):
    """No node processed the request before the deadline. It had no effect."""


class KvOutcomeUnknown(KvError):
    """The deadline has passed. The request may have taken effect, or may still do so."""


class KvRejected(KvError):
    """The request is invalid, or not possible in the current state. It had no effect."""

    def __init__(self, status: int, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.status = status
        self.kind = kind


@dataclass(slots=True)
class _Call:
    """A request that is repeated until the deadline.

    `outcome_unknown` is set when an attempt may have written to the log.
    """

    path: str
    body: object
    deadline: float
    is_mutation: bool
    outcome_unknown: bool = False

    def deadline_error(self, last_error: str) -> KvError:
        kind = KvOutcomeUnknown if self.outcome_unknown else KvUnavailable
        return kind(f"{self.path} timed out; last attempt: {last_error}")


class KvClient:
    """A client for a kvstore cluster. `timeout` is the default deadline of a call in seconds.

        async with KvClient(["127.0.0.1:8001", "127.0.0.1:8002"]) as client:
            await client.set("foo", "bar")

    Every call may raise KvUnavailable, KvOutcomeUnknown or KvRejected. A write is applied at most
    once, even if the client has to send it several times, because each client numbers its writes in
    a session. The writes of a client are therefore sequential. Use several clients for concurrent
    writes.
    """

    def __init__(self, addresses: Iterable[str], *, timeout: float = 10.0) -> None:
        self._addresses = list(dict.fromkeys(addresses))
        if not self._addresses:
            raise ValueError("the client needs the HTTP address of at least one node")
        self._timeout = timeout
        self._leader = ""
        self._next = 0
        self._session = 0
        self._seq = 0
        self._write_lock = asyncio.Lock()
        self._http: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession()
        return self

    async def __aexit__(self, *_exception: object) -> None:
        if self._http is not None:
            await self._http.close()

    @property
    def leader(self) -> str:
        """The HTTP address of the last known leader, or "" if there is none."""
        return self._leader

    # -- data -------------------------------------------------------------------------------

    async def set(self, key: str, value: str, *, timeout: float | None = None) -> None:
        await self._write({"Set": {"key": key, "value": value}}, timeout)

    async def append(self, key: str, value: str, *, timeout: float | None = None) -> str:
        """Append `value` to the current value, and return the new value."""
        result: str = await self._write({"Append": {"key": key, "value": value}}, timeout)
        return result

    async def delete(self, key: str, *, timeout: float | None = None) -> str | None:
        """Delete the key. Return its value, or None if it did not exist."""
        result: str | None = await self._write({"Delete": {"key": key}}, timeout)
        return result

    async def read(self, key: str, *, timeout: float | None = None) -> str | None:
        """Return the current value (linearizable), or None if the key does not exist."""
        value: str | None = await self._call("/linearizable-read", key, timeout)
        return value

    async def read_stale(self, key: str, *, timeout: float | None = None) -> str | None:
        """Return the value on one of the nodes, which may be old."""
        value: str | None = await self._call("/read", key, timeout)
        return value

    # -- cluster: it is safe to repeat these calls ------------------------------------------

    async def change_membership(
        self, voters: Iterable[int], *, timeout: float | None = None
    ) -> None:
        await self._call("/change-membership", sorted(voters), timeout, is_mutation=True)

    async def transfer_leader(self, node_id: int, *, timeout: float | None = None) -> None:
        await self._call("/transfer-leader", node_id, timeout, is_mutation=True)

    async def metrics(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return the metrics of the leader, or of another node if the leader is unknown."""
        metrics: dict[str, Any] = await self._call("/metrics", None, timeout)
        return metrics

    async def nodes(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return the members by id, with addresses and roles."""
        nodes: dict[str, Any] = await self._call("/list-nodes", None, timeout)
        return nodes

    # -- requests ---------------------------------------------------------------------------

    async def _write(self, write: dict[str, object], timeout: float | None) -> Any:
        deadline = self._deadline(timeout)
        try:
            async with asyncio.timeout_at(deadline):
                await self._write_lock.acquire()
        except TimeoutError:
            raise KvUnavailable("timed out while waiting for earlier writes") from None
        try:
            while True:
                if not self._session:
                    opening = _Call("/session", None, deadline, is_mutation=False)
                    self._session = (await self._send(opening))["session"]
                    self._seq = 0
                self._seq += 1
                body = {**write, "session": self._session, "seq": self._seq}
                call = _Call("/write", body, deadline, is_mutation=True)
                try:
                    return (await self._send(call))["value"]
                except KvRejected as error:
                    if error.kind != "SessionExpired":
                        raise
                    self._session = 0
                    if call.outcome_unknown:
                        raise KvOutcomeUnknown(str(error)) from error
        finally:
            self._write_lock.release()

    async def _call(
        self,
        path: str,
        body: object,
        timeout: float | None,
        *,
        is_mutation: bool = False,
    ) -> Any:
        call = _Call(path, body, self._deadline(timeout), is_mutation)
        return await self._send(call)

    def _deadline(self, timeout: float | None) -> float:
        return asyncio.get_running_loop().time() + (self._timeout if timeout is None else timeout)

    async def _send(self, call: _Call) -> Any:
        """Try one node after the other until one responds."""
        now = asyncio.get_running_loop().time
        delay, last_error = MIN_DELAY, "none"
        while (remaining := call.deadline - now()) > 0:
            target = self._leader or self._addresses[self._next % len(self._addresses)]
            try:
                status, result = await self._request(target, call, min(remaining, REQUEST_TIMEOUT))
            except (aiohttp.ClientError, TimeoutError, ValueError) as error:
                # If the connection was not established, the node did not receive the request.
                if not isinstance(error, aiohttp.ClientConnectorError):
                    call.outcome_unknown |= call.is_mutation
                last_error = f"{target}: {type(error).__name__}: {error}"
            else:
                if status == HTTPStatus.OK:
                    return result
                last_error = f"{target}: {result.get('message')}"
                if status in (HTTPStatus.GATEWAY_TIMEOUT, HTTPStatus.INTERNAL_SERVER_ERROR):
                    call.outcome_unknown |= call.is_mutation
                elif status != HTTPStatus.SERVICE_UNAVAILABLE:
                    raise KvRejected(status, str(result.get("error")), last_error)
            self._skip(target)
            delay = delay * random.uniform(0.5, 1)
            if call.deadline - now() - delay < MIN_ATTEMPT:
                break
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_DELAY)
        raise call.deadline_error(last_error)

    async def _request(self, address: str, call: _Call, seconds: float) -> tuple[int, Any]:
        """Send one request. Return the status and the body of the response."""
        if self._http is None:
            raise KvError("use the client in `async with KvClient(...) as client`")
        # The node's deadline is earlier than the client's, so that it can still respond.
        query = {"timeout": f"{max(0.9 * seconds, 0.001):.3f}"}
        async with self._http.request(
            "GET" if call.path in ("/metrics", "/list-nodes") else "POST",
            f"http://{address}{call.path}",
            params=query,
            json=call.body,
            timeout=aiohttp.ClientTimeout(total=seconds),
        ) as response:
            result = await response.json()
            self._set_leader(response.headers.get(LEADER_HEADER, ""))
            return response.status, result

    def _set_leader(self, address: str) -> None:
        self._leader = address
        if address and address not in self._addresses:
            self._addresses = [*self._addresses, address][-MAX_ADDRESSES:]

    def _skip(self, address: str) -> None:
        """Send the next request to another node. The known leader may have failed."""
        if self._leader == address:
            self._leader = ""
        self._next += 1
