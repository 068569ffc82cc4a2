"""`serve_etcd`: runs the etcd API on a member.

It adds the methods of `methods.py` to the node's client port, and opens the JSON gateway if there
is one. For each call, it decodes the request, runs the handler, and converts an error to etcd's
status. An unsupported method gets the error in `UNSUPPORTED`. `serve_etcd` also runs two tasks:

- `_publish` stores the address of this member's gateway in the replicated state, for MemberList.
- `_monitor_leader` ends the streams that have the metadata `hasleader`, if this member knows no
  leader for `Config.request_timeout`. So they survive a normal election. A unary call with this
  metadata does not wait: it fails at once if the member knows no leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Final

from raftify.concurrency.tasks import settle
from raftify.coordination.etcd.call import EtcdCall, EtcdMember, etcd_error
from raftify.coordination.etcd.methods import METHODS, UNSUPPORTED, EtcdMethod
from raftify.coordination.store.callers import MemberCaller
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.watches import WatchHub
from raftify.errors import DeadlineExceeded, NodeStopped, NoLeader, RaftifyError
from raftify.errors.arguments import require_extra
from raftify.raft.peers import Address
from raftify.raft.transport.services import (
    GrpcCall,
    GrpcMethod,
    StatusCode,
    StatusError,
    serve_gateway,
)

#: Seconds between two checks for a leader, and between two attempts to publish the gateway.
_INTERVAL: Final = 1.0


@asynccontextmanager
async def serve_etcd(
    node: MemberCaller, hub: WatchHub, gateway: str | None = None
) -> AsyncIterator[None]:
    """Serve the etcd API on the client port of `node`.

    The block is entered without waiting for a leader. At its end, running short calls can finish.
    All other calls fail with UNAVAILABLE.

    Args:
        hub: the watches of this member, from `run_member`.
        gateway: `host:port` of the JSON gateway. With the host 0.0.0.0 or [::], the member list
            has the host of the node's address instead.

    Raises:
        ConfigError: `gateway` is invalid, or the extra `http` is not installed.
        AddressInUse: another program uses the port of `gateway`.
    """
    member = EtcdMember(node, hub)
    address = None if gateway is None else Address.parse(gateway)
    methods = {
        each.path: GrpcMethod(
            partial(_serve, member, each), each.reads_stream, each.writes_stream, each.is_short
        )
        for each in METHODS
    }
    for name, status in UNSUPPORTED.items():
        methods[f"/etcdserverpb.{name}"] = GrpcMethod(partial(_reject, *status), is_short=True)
    async with AsyncExitStack() as stack:
        if address:
            require_extra("http", "aiohttp", "the gateway")
            # The import is slow. On the event loop, it would delay heartbeats.
            await asyncio.to_thread(import_module, "aiohttp.web")
            from raftify.coordination.etcd.gateway import handle_request  # noqa: PLC0415

            handle = partial(handle_request, member)
            await stack.enter_async_context(serve_gateway(handle, address, member.config))
        await stack.enter_async_context(member.router.serve(methods, gateway=address))
        stack.push_async_callback(settle, asyncio.create_task(_publish(member.node, address)))
        stack.push_async_callback(settle, asyncio.create_task(_monitor_leader(member)))
        yield


async def _publish(node: MemberCaller, gateway: Address | None) -> None:
    """Store the address of this member's gateway, so that each member can list all gateways.

    Without a gateway, this removes the address of an earlier start. It retries until it succeeds.
    """
    while True:
        with suppress(RaftifyError):
            await node.raft.ready()
            node_id = node.raft.get_id()
            address = str(gateway or "")
            if gateway and gateway.ip and gateway.ip.is_unspecified:
                address = f"{Address(node.raft.get_peers()[node_id].address).host}:{gateway.port}"
            if await node.read(lambda store, i: store.gateways.get(i, ""), node_id) != address:
                await node.call(KeyValueStore.set_gateway, node_id, address)
            return
        await asyncio.sleep(_INTERVAL)


async def _reject(code: StatusCode, message: str, *_: object) -> None:
    raise StatusError(code, message)


async def _serve(
    member: EtcdMember, method: EtcdMethod, context: GrpcCall, data: bytes
) -> bytes | None:
    """Run one call, and raise its error as a status of etcd."""
    try:
        return await _run(EtcdCall(member, context, method.request), method, data)
    except (RaftifyError, ExceptionGroup) as error:
        raise etcd_error(error) from None


async def _run(call: EtcdCall, method: EtcdMethod, data: bytes) -> bytes | None:
    """Run the handler of `method`. Return the response of a unary call, or None for a stream."""
    request = call.decode(data)
    needs_leader = call.has_metadata(("hasleader", "true"))
    if not method.writes_stream:
        if needs_leader and not call.member.node.raft.get_leader_id():
            raise NoLeader("this node has no leader")
        return call.encode(await method.handler(call, request))
    try:
        # This timeout has no deadline. `_monitor_leader` sets one to end the stream.
        async with asyncio.timeout(None) as no_leader:
            if needs_leader:
                call.member.needing_leader.add(no_leader)
            await method.handler(call, request)
    except TimeoutError:
        if not no_leader.expired():
            raise
        raise NoLeader("this node has no leader") from None
    finally:
        call.member.needing_leader.discard(no_leader)
    return None


async def _monitor_leader(member: EtcdMember) -> None:
    """End the streams with `hasleader` if there is no leader for `Config.request_timeout`.

    The streams must survive a normal election, because the Go client ends its watches after the
    error "no leader". One task checks for all streams, so that an idle stream needs no timer.
    """
    with suppress(NodeStopped):
        while True:
            try:
                await member.node.raft.wait_for_leader(timeout=member.config.request_timeout)
            except DeadlineExceeded:
                while member.needing_leader and not member.node.raft.get_leader_id():
                    member.needing_leader.pop().reschedule(0)
                    # Ending thousands of streams at once would delay the election.
                    await asyncio.sleep(0)
            else:
                await asyncio.sleep(_INTERVAL)
