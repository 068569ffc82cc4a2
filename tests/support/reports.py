"""Constructed reports of nodes."""

from __future__ import annotations

import json

from raftify.wire.report import NodeReport, decode_report

MEMBERS = {"index": 1, "voters": [1, 2, 3], "peers": {i: {"address": f"n:{i}"} for i in (1, 2, 3)}}


def report(node_id: int, **changes: object) -> NodeReport:
    """Return the report of a member that follows node 1. `changes` are JSON values."""
    values = {
        "node_id": node_id, "cluster_id": "", "running_state": "running", "term": 2, "vote": 1,
        "role": "leader" if node_id == 1 else "follower", "leader_id": 1, "last_index": 9,
        "committed": 9, "applied": 9, "snapshot": 0, "compacted_index": 0, "peers": {},
        "membership": MEMBERS, "cluster_fingerprint": "a",
    }  # fmt: skip
    return decode_report(json.dumps(values | changes))


def progress(node_id: int, **changes: object) -> dict[int, object]:
    """Return the value of `peers` for a leader with this follower."""
    values = {"node_id": node_id, "matched": 9, "next_idx": 10, "state": "replicate"}
    return {node_id: values | changes}


def event(kind: str, seconds: float, text: str = "text", **more: object) -> dict[str, object]:
    """Return an item of `events` or of `problems`."""
    return {"kind": kind, "text": text, "seconds": seconds} | more


def degraded(kind: str, node_id: int, text: str = "text", **more: object) -> dict[str, object]:
    """Return an item of `degraded`, with all fields."""
    values = {"is_warning": False, "other_id": None, "name": "", "is_degradation": True}
    return event(kind, 5, text, node_id=node_id) | values | more
