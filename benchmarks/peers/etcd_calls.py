"""The gRPC methods of etcd that the benchmarks call.

The messages have only the used fields, with the numbers of etcd's rpc.proto and kv.proto.
They are built at the import, so the benchmarks need no generated code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message_factory import GetMessages

_TIMEOUT_SECONDS = 10


def _bytes(name: str, number: int) -> Field:
    return Field(name=name, number=number, type=Field.TYPE_BYTES)


def _list(name: str, number: int, of: str) -> Field:
    return Field(name=name, number=number, type_name=of, label=Field.LABEL_REPEATED)


_FIELDS: dict[str, list[Field]] = {
    "KeyValue": [_bytes("value", 5)],
    "PutRequest": [_bytes("key", 1), _bytes("value", 2)],
    "PutResponse": [],
    "RangeRequest": [_bytes("key", 1)],
    "RangeResponse": [_list("kvs", 2, of="KeyValue")],
}


def _build_messages() -> dict[str, Any]:
    file = FileDescriptorProto(name="etcd.proto", syntax="proto3")
    for name, fields in _FIELDS.items():
        file.message_type.add(name=name, field=fields)
    return GetMessages([file])


_MESSAGES = _build_messages()


def etcd_method(channel: Any, name: str) -> Callable[..., Any]:
    """Return a function that calls a method. Its arguments are the fields of the request."""
    request = _MESSAGES[f"{name}Request"]
    response = _MESSAGES[f"{name}Response"]
    call = channel.unary_unary(
        f"/etcdserverpb.KV/{name}", request.SerializeToString, response.FromString
    )
    return lambda **fields: call(request(**fields), timeout=_TIMEOUT_SECONDS)
