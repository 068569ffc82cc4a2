"""A small blocking client of etcd, for the conformance tests."""

from __future__ import annotations

import http.client
import json
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Self

import grpc
import pytest

from raftify.coordination.etcd import etcd_pb2 as pb
from tests.support.network.etcd_stub import stub

WAIT = 15.0


def op_put(key: bytes, value: bytes = b"", **more: Any) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **more))


def op_get(key: bytes, end: bytes = b"", **more: Any) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=end, **more))


def op_delete(key: bytes, end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end))


def keys(response: pb.RangeResponse) -> list[bytes]:
    return [pair.key for pair in response.kvs]


@contextmanager
def fails(code: grpc.StatusCode, message: str) -> Iterator[None]:
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert (caught.value.code(), caught.value.details()) == (code, message)


def later(function: Callable[..., object], *arguments: object) -> queue.Queue[Any]:
    """Run a call on a thread. The queue receives its result."""
    result: queue.Queue[Any] = queue.Queue()
    threading.Thread(target=lambda: result.put(function(*arguments)), daemon=True).start()
    return result


class Stream:
    """A bidirectional call. `created` is the response to the last `create`."""

    def __init__(self, method: Any) -> None:
        self._requests: queue.Queue[object] = queue.Queue()
        self._call = method(iter(self._requests.get, None), timeout=WAIT)
        self.send = self._requests.put

    def take(self) -> Any:
        return next(self._call)

    def create(self, key: bytes, end: bytes = b"", **more: Any) -> Any:
        request = pb.WatchCreateRequest(key=key, range_end=end, **more)
        self.send(pb.WatchRequest(create_request=request))
        self.created = self.take()
        assert self.created.created
        assert not self.created.events
        return self.created

    def events(self, count: int) -> list[pb.Event]:
        found: list[pb.Event] = []
        while len(found) < count:
            found += self.take().events
        assert len(found) == count
        return found

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._call.cancel()
        self.send(None)


class Etcd:
    def __init__(self, channel: Any, gateway: str) -> None:
        self.channel = channel
        self._gateway = gateway

    def call(self, name: str, request: object, timeout: float = WAIT) -> Any:
        return stub(self.channel, name)(request, timeout=timeout)

    def put(self, key: bytes, value: bytes = b"", **more: Any) -> Any:
        return self.call("Put", pb.PutRequest(key=key, value=value, **more))

    def get(self, key: bytes, end: bytes = b"", **more: Any) -> Any:
        return self.call("Range", pb.RangeRequest(key=key, range_end=end, **more))

    def delete(self, key: bytes, end: bytes = b"", **more: Any) -> Any:
        return self.call("DeleteRange", pb.DeleteRangeRequest(key=key, range_end=end, **more))

    def txn(self, compare: Any = (), success: Any = (), failure: Any = ()) -> Any:
        return self.call("Txn", pb.TxnRequest(compare=compare, success=success, failure=failure))

    def grant(self, ttl: int = 600, lease: int = 0) -> Any:
        return self.call("LeaseGrant", pb.LeaseGrantRequest(TTL=ttl, ID=lease))

    def revoke(self, lease: int) -> Any:
        return self.call("LeaseRevoke", pb.LeaseRevokeRequest(ID=lease))

    def take_lock(self, name: bytes, lease: int) -> Any:
        return self.call("Lock", pb.LockRequest(name=name, lease=lease))

    def watch(self, key: bytes = b"", end: bytes = b"", **more: Any) -> Stream:
        stream = Stream(stub(self.channel, "Watch"))
        if key:
            stream.create(key, end, **more)
        return stream

    @contextmanager
    def http_call(self, path: str, body: object, method: str = "POST") -> Iterator[Any]:
        with closing(http.client.HTTPConnection(self._gateway, timeout=WAIT)) as connection:
            connection.request(method, path, json.dumps(body))
            yield connection.getresponse()

    def post(self, path: str, body: object) -> tuple[int, Any]:
        with self.http_call("/v3" + path, body) as response:
            return response.status, json.loads(response.read())
