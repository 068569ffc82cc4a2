"""The table of the supported etcd methods, and the gRPC services Cluster and Maintenance.

`METHODS` has the gRPC path, the URL at the JSON gateway, the handler and the message types of each
method. `server.py` and `gateway.py` serve this table. Most handlers are in `kv.py`, `watch.py` and
`election.py`. `UNSUPPORTED` has the error for the other methods of Auth, Cluster and Maintenance,
which usually names the replacement in `raftify-cli`.

Four handlers are here, and none of them changes anything:

- MemberList returns the members of Raft. A caller of the gateway gets the addresses of the gateways
  as their client URLs.
- Status describes this member, without asking the leader.
- Alarm reports no alarms, and refuses to activate one.
- Defragment does nothing, and succeeds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from raftify.coordination.etcd import election, kv
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd.call import GATEWAY, VERSION, EtcdCall
from raftify.coordination.etcd.watch import watch
from raftify.coordination.store.key_values import KeyValueStore
from raftify.raft.transport.services import StatusCode, StatusError


async def _member_list(call: EtcdCall, request: pb.MemberListRequest) -> pb.MemberListResponse:
    node = call.member.node if request.linearizable else call.member.local
    gateways = await node.read(lambda store: store.gateways.copy())
    membership = node.raft.metrics().membership
    scheme = "https" if call.member.config.tls else "http"
    response = pb.MemberListResponse(header=call.header(0))
    for node_id, peer in sorted(membership.peers.items()):
        # A client connects to the `clientURLs` with the protocol that it has used for this call. So
        # a client of the gateway gets the addresses of the gateways.
        address = gateways.get(node_id) if call.has_metadata(GATEWAY) else peer.address
        response.members.add(
            ID=node_id,
            name=peer.machine_name,
            peerURLs=[f"{scheme}://{peer.address_for_members}"],
            clientURLs=[f"{scheme}://{address}"] if address else [],
            isLearner=node_id in membership.conf_state.learners,
        )
    return response


def _size(store: KeyValueStore) -> int:
    """Return the size of the data for Status. It is at least 1, because etcdctl divides by it."""
    return store.data_bytes or 1


async def _status(call: EtcdCall, _: object) -> pb.StatusResponse:
    size = await call.member.local.read(_size)
    header = await call.local_header()
    metrics = call.member.node.raft.metrics()
    return pb.StatusResponse(
        header=header,
        version=VERSION,
        dbSize=size,
        dbSizeInUse=size,
        leader=metrics.leader_id,
        raftIndex=metrics.committed,
        raftTerm=metrics.term,
        raftAppliedIndex=metrics.applied,
        errors=[] if metrics.leader_id else ["etcdserver: no leader"],
        isLearner=metrics.node_id in metrics.membership.conf_state.learners,
    )


async def _alarm(call: EtcdCall, request: pb.AlarmRequest) -> pb.AlarmResponse:
    """Report no alarms. `etcdctl endpoint health` calls this, and fails without it."""
    if request.action == pb.AlarmRequest.ACTIVATE:
        raise StatusError(StatusCode.UNIMPLEMENTED, "raftify does not support alarms")
    return pb.AlarmResponse(header=await call.local_header())


async def _defragment(call: EtcdCall, _: object) -> pb.DefragmentResponse:
    """Do nothing, because a deletion frees its space at once. Maintenance scripts call it."""
    return pb.DefragmentResponse(header=await call.local_header())


class EtcdMethod(NamedTuple):
    """One method of the etcd API.

    Attributes:
        path: its gRPC path, such as "/etcdserverpb.KV/Range".
        url: its path at the gateway, after "/v3/".
        handler: takes the call and the request. It returns the response of a unary method, as a
            message or as bytes. A handler of a stream sends its responses itself.
        request, response: the protobuf classes of its messages.
    """

    path: str
    url: str
    handler: Callable[[EtcdCall, Any], Awaitable[object]]
    request: Any
    response: Any
    reads_stream: bool
    writes_stream: bool

    @property
    def is_short(self) -> bool:
        """True for a unary method that does not wait for other clients."""
        return not self.writes_stream and self.handler not in (election.lock, election.campaign)


def _method(
    name: str, url: str, handler: Callable[[EtcdCall, Any], Awaitable[object]]
) -> EtcdMethod:
    """Describe the method `name`, such as "KV/Range", with the types from `etcd.proto`."""
    service, method = name.split("/")
    # The path needs etcd's package name. Our messages have another one, so that a program can also
    # import a client of etcd.
    package = {"Lock": "v3lockpb", "Election": "v3electionpb"}.get(service, "etcdserverpb")
    found = pb.DESCRIPTOR.services_by_name[service].methods_by_name[method]
    return EtcdMethod(
        f"/{package}.{name}", url, handler, getattr(pb, found.input_type.name),
        getattr(pb, found.output_type.name), found.client_streaming, found.server_streaming,
    )  # fmt: skip


METHODS: Final = (
    _method("KV/Range", "kv/range", kv.read_range),
    _method("KV/Put", "kv/put", kv.put),
    _method("KV/DeleteRange", "kv/deleterange", kv.delete_range),
    _method("KV/Txn", "kv/txn", kv.txn),
    _method("KV/Compact", "kv/compaction", kv.compact),
    _method("Watch/Watch", "watch", watch),
    _method("Lease/LeaseGrant", "lease/grant", kv.grant),
    _method("Lease/LeaseRevoke", "lease/revoke", kv.revoke),
    _method("Lease/LeaseKeepAlive", "lease/keepalive", kv.keep_alive),
    _method("Lease/LeaseTimeToLive", "lease/timetolive", kv.time_to_live),
    _method("Lease/LeaseLeases", "lease/leases", kv.leases),
    _method("Lock/Lock", "lock/lock", election.lock),
    _method("Lock/Unlock", "lock/unlock", election.unlock),
    _method("Election/Campaign", "election/campaign", election.campaign),
    _method("Election/Proclaim", "election/proclaim", election.proclaim),
    _method("Election/Leader", "election/leader", election.leader),
    _method("Election/Observe", "election/observe", election.observe),
    _method("Election/Resign", "election/resign", election.resign),
    _method("Cluster/MemberList", "cluster/member/list", _member_list),
    _method("Maintenance/Status", "maintenance/status", _status),
    _method("Maintenance/Alarm", "maintenance/alarm", _alarm),
    _method("Maintenance/Defragment", "maintenance/defragment", _defragment),
)

_NOT_SUPPORTED: Final = "raftify does not support this call of etcd: "
#: The status and the message for the methods that are not supported, by method or by gRPC service.
UNSUPPORTED: Final = {
    "Auth/Authenticate": (
        StatusCode.FAILED_PRECONDITION,
        "etcdserver: authentication is not enabled",
    ),
    "Auth": (StatusCode.UNIMPLEMENTED, _NOT_SUPPORTED + "use the roles of `raftify-cli certs`"),
    "Cluster": (StatusCode.UNIMPLEMENTED, _NOT_SUPPORTED + "use `raftify-cli member`"),
    "Maintenance": (
        StatusCode.UNIMPLEMENTED,
        _NOT_SUPPORTED + "use `raftify-cli backup` to save a snapshot, and `raftify-cli transfer` "
        "to move the leader",
    ),
}
