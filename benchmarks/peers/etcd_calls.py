"""The gRPC methods of etcd that the benchmarks call.

The messages have only the used fields, with the numbers of etcd's rpc.proto.
They are built at the import, so the benchmarks need no generated code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message_factory import GetMessages

_TIMEOUT_SECONDS = 10


def _build_messages() -> dict[str, Any]:
    file = FileDescriptorProto(name="etcd.proto", syntax="proto3")
    key = Field(name="key", number=1, type=Field.TYPE_BYTES)
    value = Field(name="value", number=2, type=Field.TYPE_BYTES)
    file.message_type.add(name="PutRequest", field=[key, value])
    file.message_type.add(name="PutResponse")
    file.message_type.add(name="RangeRequest", field=[key])
    file.message_type.add(name="KeyValue").field.add(name="value", number=5, type=Field.TYPE_BYTES)
    pairs = Field(name="kvs", number=2, label=Field.LABEL_REPEATED, type_name="KeyValue")
    file.message_type.add(name="RangeResponse", field=[pairs])
    return GetMessages([file])


_MESSAGES = _build_messages()


def etcd_method(channel: Any, name: str) -> Callable[..., Any]:
    """Return a function that calls "Put" or "Range". It takes the fields of the request."""
    request, response = _MESSAGES[f"{name}Request"], _MESSAGES[f"{name}Response"]
    call = channel.unary_unary(
        f"/etcdserverpb.KV/{name}", request.SerializeToString, response.FromString
    )
    return lambda **fields: call(request(**fields), timeout=_TIMEOUT_SECONDS)
