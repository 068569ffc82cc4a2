"""NodeTimeline: when a node saw elections, membership changes and its latest snapshot."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from raftify.core.types import ConfState
from raftify.raft.node.shared.context import NodeContext

_MAX_EVENTS: Final = 20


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
