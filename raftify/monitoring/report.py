"""The parts of a DebugNode response that the status uses.

The response is not trusted, so types and ranges are checked. Older releases omit fields.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import DecodeError, Meta, Struct, field, json

from raftify.errors import MalformedMessage

_Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Seconds = Annotated[float, Meta(ge=-1, le=4e9)]


class ReportedPeer(Struct):
    """The address and the name of a member."""

    address: str
    name: str = ""


class ReportedMembership(Struct):
    """See `describe_membership`. The limit bounds the connections that one response can cause."""

    index: _Number = 0
    learners: tuple[_Number, ...] = ()
    voters_outgoing: tuple[_Number, ...] = ()
    peers: Annotated[dict[_Number, ReportedPeer], Meta(max_length=1024)] = field(
        default_factory=dict
    )


class ReportedEvent(Struct):
    """A problem or a change, which began `seconds` ago. `number` is a term or a log index."""

    kind: str
    text: str
    seconds: _Seconds
    number: _Number = 0


class _Progress(Struct):
    state: str = ""
    last_contact_seconds: _Seconds | None = None


class _Metrics(Struct):
    certificate_days_left: Annotated[float, Meta(ge=-4e4, le=1e7)] | None = None
    peers: dict[_Number, _Progress] = field(default_factory=dict)


class _Latency(Struct):
    count: _Number
    sum: float


class NodeReport(Struct):
    """See `describe_node`."""

    node_id: _Number
    role: str
    term: _Number
    leader_id: _Number
    first_index: _Number
    last_index: _Number
    committed: _Number
    applied: _Number
    membership: ReportedMembership
    running_state: str = "running"
    waiting_for: str = ""
    cluster_id: str = ""
    cluster_fingerprint: str = ""
    version: str = "0.1.0"  # the only release that does not send it
    data_bytes: _Number | None = None
    snapshot_age_seconds: _Seconds | None = None
    has_last_snapshot_failed: bool = False
    without_leader_seconds: _Seconds | None = None
    last_contact_seconds: dict[_Number, _Seconds | None] = field(default_factory=dict)
    joining: tuple[_Number, ...] = ()
    problems: tuple[ReportedEvent, ...] = ()
    events: tuple[ReportedEvent, ...] = ()
    metrics: _Metrics = field(default_factory=_Metrics)
    latency: dict[str, _Latency] = field(default_factory=dict)

    def has_cluster_of(self, other: NodeReport) -> bool:
        """Return False if the two nodes certainly belong to different clusters."""
        fingerprints = {self.cluster_fingerprint, other.cluster_fingerprint} - {""}
        return self.cluster_id == other.cluster_id and len(fingerprints) < 2

    def contact_with(self, node_id: int) -> float | None:
        """Return the seconds since this node received a message from `node_id`, if it knows."""
        progress = self.metrics.peers.get(node_id)
        return progress.last_contact_seconds if progress else self.last_contact_seconds.get(node_id)


def decode_report(text: str) -> NodeReport:
    """Decode a DebugNode response. Raises MalformedMessage."""
    try:
        return json.decode(text, type=NodeReport)
    except (DecodeError, RecursionError) as error:
        raise MalformedMessage(f"the response is invalid: {error}") from error
