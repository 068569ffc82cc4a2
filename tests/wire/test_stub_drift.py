"""The generated protobuf modules match the files in protos/."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import import_module, resources
from itertools import permutations
from pathlib import Path

import pytest
from google.protobuf import descriptor_pb2
from google.protobuf.descriptor import FileDescriptor

from raftify.wire import eraftpb_pb2, raft_service_pb2, raft_service_pb2_grpc

protoc = import_module("grpc_tools.protoc")

ROOT = Path(__file__).parents[2]
MODULES = {module.DESCRIPTOR.name: module for module in (eraftpb_pb2, raft_service_pb2)}


def compiled(proto: str, directory: Path) -> descriptor_pb2.FileDescriptorProto:
    """Compile `proto` with the installed compiler, and name the files as `make protos` does."""
    out = directory / "set.bin"
    well_known = resources.files("grpc_tools") / "_proto"
    arguments = ["protoc", f"-I{ROOT / 'protos'}", f"-I{well_known}", f"--descriptor_set_out={out}"]
    assert protoc.main([*arguments, str(ROOT / "protos" / Path(proto).name)]) == 0
    (found,) = descriptor_pb2.FileDescriptorSet.FromString(out.read_bytes()).file
    found.name = f"raftify/wire/{found.name}"
    found.dependency[:] = [f"raftify/wire/{name}" for name in found.dependency]
    return found


def committed(descriptor: FileDescriptor) -> descriptor_pb2.FileDescriptorProto:
    found = descriptor_pb2.FileDescriptorProto()
    descriptor.CopyToProto(found)
    return found


def normalized(file: descriptor_pb2.FileDescriptorProto) -> descriptor_pb2.FileDescriptorProto:
    """Remove fields that differ between compiler versions and have no effect."""
    messages = [*file.message_type]
    while messages:
        message = messages.pop()
        messages += message.nested_type
        for field in message.field:
            field.ClearField("json_name")
    return file


@pytest.mark.parametrize("proto", MODULES)
def test_the_modules_match_the_proto_files(proto: str, tmp_path: Path) -> None:
    module = MODULES[proto]
    expected = normalized(compiled(proto, tmp_path))
    assert normalized(committed(module.DESCRIPTOR)) == expected
    assert proto.startswith("raftify/")
    assert f"{expected.package}.".startswith("raftify.")
    assert expected.message_type, "two empty files would also be equal"


def test_the_service_stub_has_all_calls() -> None:
    service = raft_service_pb2.DESCRIPTOR.services_by_name["RaftService"]
    source = Path(raft_service_pb2_grpc.__file__).read_text()
    paths = set(re.findall(r"'/raftify\.RaftService/(\w+)'", source))
    assert paths == {method.name for method in service.methods}


@pytest.mark.parametrize("module", MODULES.values())
def test_the_type_stubs_have_all_fields(module: object) -> None:
    """The .pyi files are generated with the .py files, but can be forgotten in a commit."""
    source = Path(str(module.__file__)).with_suffix(".pyi").read_text()  # type: ignore[attr-defined]  # modules have it
    descriptor: FileDescriptor = module.DESCRIPTOR  # type: ignore[attr-defined]  # every stub has it
    for message in descriptor.message_types_by_name.values():
        assert f"class {message.name}(" in source
        for field in message.fields:
            assert f"{field.name.upper()}_FIELD_NUMBER" in source


def test_field_numbers_are_those_of_raft_rs() -> None:
    """The field numbers are those of eraftpb.proto in tikv/raft-rs 0.7."""
    numbers = {
        name: {field.name: field.number for field in message.fields}
        for name, message in eraftpb_pb2.DESCRIPTOR.message_types_by_name.items()
    }
    assert numbers["Entry"].pop("more") == 7  # raft-rs has no field with this number
    assert numbers["Entry"] == {"entry_type": 1, "term": 2, "index": 3, "data": 4, "context": 6}
    assert numbers["HardState"] == {"term": 1, "vote": 2, "commit": 3}
    assert numbers["Snapshot"] == {"data": 1, "metadata": 2}
    assert numbers["SnapshotMetadata"] == {"conf_state": 1, "index": 2, "term": 3}
    assert numbers["ConfState"] == {
        "voters": 1,
        "learners": 2,
        "voters_outgoing": 3,
        "learners_next": 4,
        "auto_leave": 5,
    }
    assert numbers["Message"] == {
        "msg_type": 1,
        "to": 2,
        "from": 3,
        "term": 4,
        "log_term": 5,
        "index": 6,
        "entries": 7,
        "commit": 8,
        "snapshot": 9,
        "reject": 10,
        "reject_hint": 11,
        "context": 12,
        "request_snapshot": 13,
        "deprecated_priority": 14,
        "commit_term": 15,
        "priority": 16,
    }
    assert numbers["ConfChangeV2"] == {"transition": 1, "changes": 2, "context": 3}
    assert numbers["ConfChangeSingle"] == {"change_type": 1, "node_id": 2}
    assert numbers["ConfChange"] == {"id": 1, "change_type": 2, "node_id": 3, "context": 4}


def test_raw_message_differs_from_message_only_in_its_entries_and_the_fields_of_the_driver() -> (
    None
):
    raw = raft_service_pb2.DESCRIPTOR.message_types_by_name["RawMessage"]
    typed = eraftpb_pb2.DESCRIPTOR.message_types_by_name["Message"]
    own = ("available_bytes", "hold_appends", "applied", "is_stopping")
    own += ("approved", "closed_terms", "mixed_until")
    shared = [f for f in raw.fields if f.name not in own]
    assert {f.name: f.number for f in shared} == {
        f.name: f.number for f in typed.fields if f.name != "deprecated_priority"
    }
    for field in shared:
        typed_field = typed.fields_by_name[field.name]
        assert field.type == typed_field.type or field.name == "entries"


FOREIGN_DEFINITIONS = """
import sys
from google.protobuf import descriptor_pb2, descriptor_pool

def import_raftify():
    import raftify, raftify.wire.codec

def add_foreign_definitions():
    import grpc_health.v1.health_pb2_grpc
    for name, package, message in [
        ("eraftpb.proto", "eraftpb", "Entry"),
        ("raft_service.proto", "raft_service", "Empty"),
    ]:
        file = descriptor_pb2.FileDescriptorProto(name=name, package=package)
        file.message_type.add(name=message)
        descriptor_pool.Default().AddSerializedFile(file.SerializeToString())

for step in sys.argv[1:]:
    globals()[step]()
"""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("steps", [*permutations(["add_foreign_definitions", "import_raftify"])])
def test_a_program_can_have_its_own_definitions_of_raft_and_health(steps: tuple[str, ...]) -> None:
    """A process has one pool of descriptors, in which each file and type name must be unique."""
    subprocess.run([sys.executable, "-c", FOREIGN_DEFINITIONS, *steps], check=True)
