"""The internal state of a node as plain values, for `Raft.inspect` and the DebugNode RPC.

The second half converts log entries to text, with the decoder of the user's program.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias, cast

from raftify.core.raw_node import RawNode
from raftify.core.types import ConfState, Entry, EntryType
from raftify.errors import Compacted, ConfigError, RaftifyError, Unavailable
from raftify.errors.text import printable
from raftify.raft.node.apply.applier import state_machine_payload
from raftify.raft.node.loop.raft_loop import RaftLoop
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.node.status.metrics import Metrics
from raftify.raft.peers import Membership, fingerprint
from raftify.raft.sessions import without_header
from raftify.raft.state_machine import AbstractLogEntry
from raftify.raft.storage.interface import StableStorage
from raftify.version import VERSION

#: A program's class of log entries, or a function from bytes to an object with a readable `str`.
EntryDecoder: TypeAlias = type[AbstractLogEntry] | Callable[[bytes], object]

#: Number of entries at the end of the log that are shown.
LAST_ENTRIES: Final = 5
#: The data of larger entries is not shown.
_MAX_SHOWN_BYTES: Final = 4096
#: Attempts to read the end of the log while it is being written.
_READ_ATTEMPTS: Final = 3
_MAX_EVENTS: Final = 20


def describe_node(
    context: NodeContext, loop: RaftLoop, state_machine: object, metrics: Metrics
) -> dict[str, object]:
    """Return the internal state of a node as values that JSON supports.

    Any client may read the result, so it contains no store ids and no data of the program. Its size
    depends only on the number of members.
    """
    state, raw, storage = context.state, context.raw, context.storage
    status = raw.status()
    snapshot = storage.latest_snapshot().metadata
    return {
        "node_id": state.node_id,
        "cluster_id": state.identity.cluster_id,
        "cluster_fingerprint": fingerprint(state.cluster_uid),
        "version": VERSION,
        "address": state.address,
        "running_state": str(state.running),
        "waiting_for": state.waiting_for,
        "role": raw.role.name.lower(),
        "term": raw.term,
        "vote": raw.vote,
        "leader_id": raw.leader_id,
        "leader_address": state.leader_address,
        "first_index": storage.first_index(),
        "last_index": raw.last_index,
        "committed": raw.committed,
        "applied": state.applied,
        "conf_applied_index": state.conf_applied_index,
        "persisted": status.persisted,
        "snapshot_index": snapshot.index,
        "snapshot_term": snapshot.term,
        "election_elapsed": status.election_elapsed,
        "randomized_election_timeout": status.randomized_election_timeout,
        "membership": describe_membership(state.membership),
        "joining": [peer.node_id for peer in state.membership.peers.values() if peer.is_joining],
        "has_last_snapshot_failed": state.has_last_snapshot_failed,
        "data_bytes": loop.quota.data_bytes(),
        "progress": _progress(raw),
        "waiting": {
            "proposals": len(loop.requests.proposals),
            "reads": len(loop.requests.reads),
            "conf_changes": len(loop.conf_changes.waiters),
        },
        "latency": context.latencies.totals(),
        "queue": len(context.queue),
        "state_machine": type(state_machine).__name__,
        "metrics": describe_metrics(metrics),
    }


def describe_metrics(metrics: Metrics) -> dict[str, object]:
    """Return the metrics as values that JSON supports, with the same field names."""
    return {
        "node_id": metrics.node_id,
        "cluster_id": metrics.cluster_id,
        "running_state": str(metrics.running_state),
        "role": metrics.role.name.lower(),
        "term": metrics.term,
        "vote": metrics.vote,
        "leader_id": metrics.leader_id,
        "last_index": metrics.last_index,
        "committed": metrics.committed,
        "applied": metrics.applied,
        "snapshot": metrics.snapshot,
        "compacted_index": metrics.compacted_index,
        "last_quorum_contact_seconds": metrics.last_quorum_contact_seconds,
        "failure": metrics.failure,
        "certificate_days_left": metrics.certificate_days_left,
        "problems": list(metrics.problems),
        "membership": describe_membership(metrics.membership),
        "peers": {
            str(peer.node_id): {
                "matched": peer.matched,
                "next_idx": peer.next_idx,
                "state": peer.state.name.lower(),
                "last_contact_seconds": peer.last_contact_seconds,
            }
            for peer in metrics.peers.values()
        },
    }


def describe_membership(membership: Membership, *, store_ids: bool = False) -> dict[str, object]:
    """Return the membership as values that JSON supports."""
    conf = membership.conf_state
    return {
        "index": membership.index,
        "voters": list(conf.voters),
        "learners": list(conf.learners),
        "voters_outgoing": list(conf.voters_outgoing),
        "learners_next": list(conf.learners_next),
        "auto_leave": conf.auto_leave,
        "peers": {
            str(peer.node_id): {
                "address": peer.address,
                "name": peer.name,
                **({"peer_address": peer.peer_address} if peer.peer_address else {}),
                **({"store_id": peer.store_id} if store_ids else {}),
            }
            for peer in membership.peers.values()
        },
        "max_id": membership.max_id,
        "feature_level": membership.feature_level,
        "blocked_names": list(membership.blocked_names),
    }


def _progress(raw: RawNode) -> dict[str, object]:
    return {
        str(node_id): {
            "matched": progress.matched,
            "next_idx": progress.next_idx,
            "state": progress.state.name.lower(),
            "recent_active": progress.recent_active,
            "paused": progress.paused,
            "inflight": progress.inflight,
            "pending_snapshot": progress.pending_snapshot,
        }
        for node_id, progress in raw.status().progress.items()
    }


def last_entries(storage: StableStorage) -> list[dict[str, object]]:
    """Describe the last entries in the storage. The list is empty if they cannot be read."""
    try:
        entries = _read_last_entries(storage)
    except RaftifyError:
        return []  # the other values help to diagnose a damaged disk
    described: list[dict[str, object]] = []
    for entry in entries:
        item: dict[str, object] = {
            "index": entry.index,
            "term": entry.term,
            "type": entry.entry_type.name.lower(),
            "size": len(entry.data),
        }
        # Membership changes and internal commands contain store ids.
        if state_machine_payload(entry) is not None and len(entry.data) <= _MAX_SHOWN_BYTES:
            item |= {"data_hex": entry.data.hex(), "context_hex": entry.context.hex()}
        described.append(item)
    return described


def _read_last_entries(storage: StableStorage) -> list[Entry]:
    for _ in range(_READ_ATTEMPTS):
        end = storage.last_index() + 1
        # The storage thread may truncate or compact the log between two reads.
        with contextlib.suppress(Compacted, Unavailable):
            return storage.entries(max(storage.first_index(), end - LAST_ENTRIES), end)
    return []


# -- decoding log entries -------------------------------------------------------------------


def with_decoded(report: dict[str, object], decoder: EntryDecoder) -> dict[str, object]:
    """Return `report` with the decoded text of each proposal in `last_entries`.

    Raises:
        ConfigError: `decoder` is not callable.
    """
    decode = as_decoder(decoder)
    entries = report.get("last_entries")
    if not isinstance(entries, list):
        return report  # from a node of another version
    return {
        **report,
        "last_entries": [_decoded(i, decode) if isinstance(i, dict) else i for i in entries],
    }


def _decoded(item: dict[str, object], decode: Callable[[bytes], object]) -> dict[str, object]:
    data_hex = item.get("data_hex")
    is_proposal = item.get("type") == EntryType.NORMAL.name.lower() and not item.get("context_hex")
    if not is_proposal or not isinstance(data_hex, str) or not data_hex:
        return item
    if (data := without_header(bytes.fromhex(data_hex))) is None:
        return item
    result = format_safely(lambda: decode(data))
    return {**item, **({"decode_error": result.error} if result.error else {"entry": result.text})}


def as_decoder(decoder: EntryDecoder) -> Callable[[bytes], object]:
    """Return `decoder` as a function.

    Raises:
        ConfigError: `decoder` is neither a class of log entries nor callable.
    """
    if isinstance(decoder, type) and issubclass(decoder, AbstractLogEntry):
        return decoder.decode
    if not callable(decoder):
        raise ConfigError(
            f"decoder must be a class of log entries or a function, not {decoder!r:.60}"
        )
    return cast("Callable[[bytes], object]", decoder)


@dataclass(frozen=True, slots=True)
class FormatResult:
    """The text that a decoder returned, or a description of the exception that it raised."""

    text: str = ""
    error: str = ""


def format_safely(decode: Callable[[], object]) -> FormatResult:
    """Return the result of `decode()` as text, or the exception that it raised.

    A user's decoder may fail, for example on entries of an older program version.
    """
    try:
        return FormatResult(text=printable(str(decode())))
    except Exception as error:  # noqa: BLE001 - see above
        return FormatResult(error=printable(reason_of(error)))


def reason_of(error: Exception) -> str:
    """Return the type and the message of an exception."""
    text = str(error)
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


class NodeTimeline:
    """Compares the state of the node at each tick, so changes within one tick are one event."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._term = self._index = 0
        self._conf: ConfState | None = None
        self._events: deque[tuple[float, dict[str, object]]] = deque(maxlen=_MAX_EVENTS)
        self._snapshot_index = context.storage.latest_snapshot().metadata.index
        #: On the wall clock, because the snapshot can be older than this process.
        self._snapshot_time = context.storage.snapshot_time()

    def on_tick(self) -> None:
        context, state = self._context, self._context.state
        if state.leader_id and state.term != self._term:
            self._term = state.term
            self._add("election", state.term, f"node {state.leader_id} leads in term {state.term}")
        conf, index = state.membership.conf_state, state.membership.index
        if index > self._index and conf != self._conf:
            if self._conf is not None:
                self._add("membership", index, _describe_change(self._conf, conf))
            self._conf, self._index = conf, index
        if (index := context.storage.latest_snapshot().metadata.index) != self._snapshot_index:
            self._snapshot_index, self._snapshot_time = index, context.wall_clock()

    def _add(self, kind: str, number: int, text: str) -> None:
        now = asyncio.get_running_loop().time()
        self._events.append((now, {"kind": kind, "number": number, "text": text}))

    def describe(self, now: float) -> dict[str, object]:
        """Return values for `describe_node`. They are ages, because the reader's clock differs."""
        time = self._snapshot_time
        age = None if time is None else max(self._context.wall_clock() - time, 0)
        return {
            "events": [event | {"seconds": round(now - at, 3)} for at, event in self._events],
            "snapshot_age_seconds": age,
        }


def _describe_change(old: ConfState, new: ConfState) -> str:
    before, after = (
        dict.fromkeys(conf.learners, "became a learner")
        | dict.fromkeys((*conf.voters, *conf.voters_outgoing), "became a voter")
        for conf in (old, new)
    )
    changed = [i for i in sorted(before | after) if before.get(i) != after.get(i)]
    parts = [f"node {i} {after.get(i, 'was removed')}" for i in changed]
    if bool(old.voters_outgoing) != bool(new.voters_outgoing):
        parts.append(f"the joint configuration {'began' if new.voters_outgoing else 'ended'}")
    return ", ".join(parts) or "the voters changed"
