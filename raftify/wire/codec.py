"""Conversion between the core's types and protobuf.

Each entry is encoded only once. `Entry.encoded` caches the bytes, which are used for the disk and
for all peers. A decoded entry keeps the original bytes for the same reason.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from google.protobuf.message import DecodeError

from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import (
    MalformedMessage,
    NodeRemoved,
    NotLeader,
    PeerRejected,
    RaftifyError,
)
from raftify.text import short_line
from raftify.wire import eraftpb_pb2 as epb
from raftify.wire import raft_service_pb2 as pb

# Optimized: a dictionary takes a third of the time of calling the enum. A tuple would accept -1,
# which a peer can send.
_ENTRY_TYPES = {int(entry_type): entry_type for entry_type in EntryType}
_MESSAGE_TYPES = tuple(MessageType)

_EntryWire = epb.Entry
_parse_entry = epb.Entry.FromString


_T = TypeVar("_T")


def parse(message_class: type[_T], data: bytes) -> _T:
    """Decode `data` as `message_class`.

    Raises:
        MalformedMessage: `data` is invalid.
    """
    deserialize: Callable[[bytes], _T] = message_class.FromString  # type: ignore[attr-defined]  # generated
    return decode_with(deserialize, data, message_class.__name__)


def decode_with(deserialize: Callable[[bytes], _T], data: bytes, what: str) -> _T:
    """Decode `data` with the `deserialize` function of a generated class.

    Raises:
        MalformedMessage: `data` is invalid. `what` names the expected message in the error.
    """
    try:
        return deserialize(data)
    except DecodeError as error:
        raise MalformedMessage(f"cannot decode {len(data)} bytes as {what}: {error}") from error


def encode_entry(entry: Entry) -> bytes:
    """Return the encoded entry, and cache it in `entry.encoded`."""
    encoded = entry.encoded
    if encoded is None:
        encoded = entry.encoded = _EntryWire(
            entry_type=entry.entry_type,  # type: ignore[arg-type]  # the numbers are the same
            term=entry.term,
            index=entry.index,
            data=entry.data,
            context=entry.context,
        ).SerializeToString()
    return encoded


def decode_entry(encoded: bytes) -> Entry:
    """Decode an entry. Keeps `encoded` in it.

    Raises:
        MalformedMessage: `encoded` is invalid.
    """
    try:
        wire = _parse_entry(encoded)
        return Entry(
            _ENTRY_TYPES[wire.entry_type],
            wire.term,
            wire.index,
            wire.data,
            wire.context,
            encoded,
        )
    except (DecodeError, KeyError) as error:
        raise MalformedMessage(f"cannot decode {len(encoded)} bytes as entry: {error}") from error


def conf_state_to_wire(conf_state: ConfState) -> epb.ConfState:
    return epb.ConfState(
        voters=conf_state.voters,
        learners=conf_state.learners,
        voters_outgoing=conf_state.voters_outgoing,
        learners_next=conf_state.learners_next,
        auto_leave=conf_state.auto_leave,
    )


def conf_state_from_wire(wire: epb.ConfState) -> ConfState:
    return ConfState(
        voters=tuple(wire.voters),
        learners=tuple(wire.learners),
        voters_outgoing=tuple(wire.voters_outgoing),
        learners_next=tuple(wire.learners_next),
        auto_leave=wire.auto_leave,
    )


def snapshot_to_wire(snapshot: Snapshot) -> epb.Snapshot:
    metadata = snapshot.metadata
    return epb.Snapshot(
        data=snapshot.data,
        metadata=epb.SnapshotMetadata(
            conf_state=conf_state_to_wire(metadata.conf_state),
            index=metadata.index,
            term=metadata.term,
        ),
    )


def snapshot_from_wire(wire: epb.Snapshot) -> Snapshot:
    metadata = wire.metadata
    return Snapshot(
        data=wire.data,
        metadata=SnapshotMetadata(
            conf_state=conf_state_from_wire(metadata.conf_state),
            index=metadata.index,
            term=metadata.term,
        ),
    )


def encode_snapshot(snapshot: Snapshot) -> bytes:
    return snapshot_to_wire(snapshot).SerializeToString()


def decode_snapshot(data: bytes) -> Snapshot:
    return snapshot_from_wire(parse(epb.Snapshot, data))


def message_to_wire(message: Message) -> pb.RawMessage:
    """Convert `message` to a RawMessage, which contains encoded entries."""
    return add_message(pb.MessageBatch(), message)


def add_message(batch: pb.MessageBatch, message: Message) -> pb.RawMessage:
    """Add `message` to `batch`, and return the added RawMessage.

    Fills it in place, because adding an existing protobuf message would copy all entries.
    """
    wire = batch.messages.add(
        msg_type=message.msg_type,
        to=message.to,
        term=message.term,
        log_term=message.log_term,
        index=message.index,
        entries=[e.encoded or encode_entry(e) for e in message.entries],
        commit=message.commit,
        reject=message.reject,
        reject_hint=message.reject_hint,
        context=message.context,
        request_snapshot=message.request_snapshot,
        commit_term=message.commit_term,
        priority=message.priority,
    )
    setattr(wire, "from", message.from_)
    if message.snapshot is not None:
        wire.snapshot.CopyFrom(snapshot_to_wire(message.snapshot))
    return wire


def message_from_wire(wire: pb.RawMessage) -> Message:
    """Convert a RawMessage to a message of the core.

    Raises:
        MalformedMessage: the message type is unknown, or an entry is invalid.
    """
    if not 0 <= wire.msg_type < len(_MESSAGE_TYPES):
        raise MalformedMessage(f"message type {wire.msg_type} is unknown")
    return Message(
        msg_type=_MESSAGE_TYPES[wire.msg_type],
        to=wire.to,
        from_=getattr(wire, "from"),
        term=wire.term,
        log_term=wire.log_term,
        index=wire.index,
        entries=[decode_entry(e) for e in wire.entries],
        commit=wire.commit,
        commit_term=wire.commit_term,
        snapshot=snapshot_from_wire(wire.snapshot) if wire.HasField("snapshot") else None,
        request_snapshot=wire.request_snapshot,
        reject=wire.reject,
        reject_hint=wire.reject_hint,
        context=wire.context,
        priority=wire.priority,
    )


def conf_change_to_wire(change: ConfChangeV2) -> epb.ConfChangeV2:
    return epb.ConfChangeV2(
        transition=change.transition,  # type: ignore[arg-type]  # the numbers are the same
        changes=[
            epb.ConfChangeSingle(
                change_type=single.change_type,  # type: ignore[arg-type]  # likewise
                node_id=single.node_id,
            )
            for single in change.changes
        ],
        context=change.context,
    )


def conf_change_from_wire(wire: epb.ConfChangeV2) -> ConfChangeV2:
    """Convert a membership change. Raise MalformedMessage if it has an unknown type."""
    try:
        return ConfChangeV2(
            transition=ConfChangeTransition(wire.transition),
            changes=tuple(
                ConfChangeSingle(ConfChangeType(single.change_type), single.node_id)
                for single in wire.changes
            ),
            context=wire.context,
        )
    except ValueError as error:
        raise MalformedMessage(f"cannot decode a membership change: {error}") from error


# -- errors -----------------------------------------------------------------------------------


def _with_subclasses(root: type[RaftifyError]) -> Iterator[type[RaftifyError]]:
    yield root
    for child in root.__subclasses__():
        if child.__module__ == root.__module__:
            yield from _with_subclasses(child)


_ERROR_CLASSES: Final = {kind.__name__: kind for kind in _with_subclasses(RaftifyError)}


def error_to_wire(error: BaseException) -> pb.Error:
    """Convert an exception for another node or a client.

    A subclass defined by the application is sent as its nearest base class in `raftify.errors`. The
    text of other exceptions is not sent, because it may contain confidential data.
    """
    if not isinstance(error, RaftifyError):
        return pb.Error(kind=RaftifyError.__name__, message="internal error; see the node's log")
    kind = next(c for c in type(error).__mro__ if _ERROR_CLASSES.get(c.__name__) is c)
    text = short_line(str(error))
    if isinstance(error, NotLeader):
        return pb.Error(
            kind=kind.__name__,
            message=text,
            leader_id=error.leader_id,
            leader_address=error.leader_address,
        )
    acked_by_quorum = isinstance(error, NodeRemoved) and error.acked_by_quorum
    proof = error.proof if isinstance(error, PeerRejected) else ""
    return pb.Error(kind=kind.__name__, message=text, acked_by_quorum=acked_by_quorum, proof=proof)


def error_from_wire(wire: pb.Error) -> RaftifyError:
    """Convert an error. A class unknown to this version becomes a RaftifyError."""
    kind, text = _ERROR_CLASSES.get(wire.kind), short_line(wire.message)
    if kind is None:
        return RaftifyError(short_line(f"{wire.kind}: {text}") if wire.kind else text)
    if issubclass(kind, NotLeader):
        return kind(text, leader_id=wire.leader_id, leader_address=short_line(wire.leader_address))
    error = kind(text)
    if isinstance(error, NodeRemoved):
        error.acked_by_quorum = wire.acked_by_quorum
    if isinstance(error, PeerRejected) and wire.proof:
        error.proof = wire.proof
    return error


def encode_error(error: BaseException) -> bytes:
    return error_to_wire(error).SerializeToString()


def decode_error(data: bytes) -> RaftifyError:
    """Return the error in `data`. If it is invalid, return the MalformedMessage."""
    try:
        return error_from_wire(parse(pb.Error, data))
    except MalformedMessage as error:
        return error
