"""The methods of the etcd API on a gRPC channel."""

from __future__ import annotations

from typing import Any

from raftify.coordination.etcd import etcd_pb2 as pb


def stub(channel: Any, name: str) -> Any:
    """Return the method `name` of any service, on a blocking or an asyncio channel."""
    services = pb.DESCRIPTOR.services_by_name.values()
    service = next(each for each in services if name in each.methods_by_name)
    method = service.methods_by_name[name]
    package = {"Lock": "v3lockpb", "Election": "v3electionpb"}.get(service.name, "etcdserverpb")
    kinds = ("stream" if s else "unary" for s in (method.client_streaming, method.server_streaming))
    return getattr(channel, "_".join(kinds))(
        f"/{package}.{service.name}/{name}",
        getattr(pb, method.input_type.name).SerializeToString,
        getattr(pb, method.output_type.name).FromString,
    )
