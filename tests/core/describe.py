"""Text forms of core types for golden files, in the format of etcd's raft."""

from __future__ import annotations

from collections.abc import Mapping

from raftify.core.progress import Progress, ProgressState
from raftify.core.quorum import AckedIndex, JointConfig, MajorityConfig
from raftify.core.raw_node import describe_conf_state
from raftify.core.ready import Ready
from raftify.core.types import Entry, EntryType, HardState, Message, Snapshot, SoftState

_PROGRESS_STATES = {
    ProgressState.PROBE: "StateProbe",
    ProgressState.REPLICATE: "StateReplicate",
    ProgressState.SNAPSHOT: "StateSnapshot",
}


def describe_progress(progress: Progress, *, is_learner: bool = False) -> str:
    """Return for example `StateReplicate match=4 next=7 inflight=2`."""
    parts = [
        _PROGRESS_STATES[progress.state],
        f"match={progress.matched}",
        f"next={progress.next_idx}",
    ]
    if is_learner:
        parts.append("learner")
    if progress.is_paused():
        parts.append("paused")
    if progress.pending_snapshot:
        parts.append(f"pendingSnap={progress.pending_snapshot}")
    if not progress.recent_active:
        parts.append("inactive")
    if progress.ins.count():
        full = "[full]" if progress.ins.full() else ""
        parts.append(f"inflight={progress.ins.count()}{full}")
    return " ".join(parts)


_ENTRY_TYPES = {
    EntryType.NORMAL: "Normal",
    EntryType.CONF_CHANGE: "ConfChange",
    EntryType.CONF_CHANGE_V2: "ConfChangeV2",
}


def describe_entry(entry: Entry) -> str:
    """Return for example `2/5 Normal b'x'`: term, index, type and data."""
    data = f" {entry.data!r}" if entry.data else ""
    return f"{entry.term}/{entry.index} {_ENTRY_TYPES[entry.entry_type]}{data}"


def describe_hard_state(state: HardState) -> str:
    """Return for example `term=2 vote=1 commit=5`."""
    return f"term={state.term} vote={state.vote} commit={state.commit}"


def describe_soft_state(state: SoftState) -> str:
    """Return for example `leader=1 FOLLOWER`."""
    return f"leader={state.leader_id} {state.raft_state.name}"


def describe_snapshot(snapshot: Snapshot) -> str:
    """Return for example `index=5 term=2 voters=(1 2 3)`."""
    metadata = snapshot.metadata
    conf_state = describe_conf_state(metadata.conf_state)
    return f"index={metadata.index} term={metadata.term} {conf_state}"


def describe_message(message: Message) -> str:
    """Return for example `1->2 APPEND term=2 log=2/4 commit=3 entries=[2/5 Normal b'x']`."""
    parts = [f"{message.from_}->{message.to} {message.msg_type.name} term={message.term}"]
    if message.log_term or message.index:
        parts.append(f"log={message.log_term}/{message.index}")
    if message.reject:
        parts.append(f"rejected(hint={message.reject_hint})")
    if message.commit:
        parts.append(f"commit={message.commit}")
    if message.request_snapshot:
        parts.append(f"request_snapshot={message.request_snapshot}")
    if message.context:
        parts.append(f"context={message.context.hex()}")
    if message.entries:
        parts.append(f"entries=[{', '.join(map(describe_entry, message.entries))}]")
    if message.snapshot is not None:
        parts.append(f"snapshot=({describe_snapshot(message.snapshot)})")
    return " ".join(parts)


def describe_ready(ready: Ready) -> str:
    """Return the content of a Ready, one item per line."""
    lines = [f"Ready {ready.number}{' must sync' if ready.must_sync else ''}"]
    if ready.ss is not None:
        lines.append(f"state {describe_soft_state(ready.ss)}")
    if ready.hs is not None:
        lines.append(f"hard state {describe_hard_state(ready.hs)}")
    if not ready.snapshot.is_empty():
        lines.append(f"snapshot {describe_snapshot(ready.snapshot)}")
    lines += [f"append {describe_entry(entry)}" for entry in ready.entries]
    lines += [f"apply {describe_entry(entry)}" for entry in ready.committed_entries]
    lines += [f"read at {read.index} {read.request_ctx!r}" for read in ready.read_states]
    lines += [f"read dropped {context!r}" for context in ready.dropped_reads]
    lines += [f"send {describe_message(message)}" for message in ready.messages]
    lines += [f"send when synced {describe_message(m)}" for m in ready.persisted_messages]
    return "\n".join(lines)


def describe_quorum(config: MajorityConfig | JointConfig, acked: Mapping[int, AckedIndex]) -> str:
    """Return a diagram with a line per voter: the bar counts the voters with a lower index."""
    voters = config.ids() if isinstance(config, JointConfig) else config.voters
    if not voters:
        return "<empty majority quorum>"
    size = len(voters)
    indices = sorted(acked.get(node_id, AckedIndex()).matched for node_id in voters)
    lines = [f"{' ' * size}    idx\n"]
    for node_id in sorted(voters):
        if node_id in acked:
            index = acked[node_id].matched
            lower = indices.index(index)
            bar = f"{'x' * lower}>{' ' * (size - lower)}"
        else:
            index = 0
            bar = f"?{' ' * size}"
        lines.append(f"{bar} {index:>5}    (id={node_id})\n")
    return "".join(lines)
