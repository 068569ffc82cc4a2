"""The report of a node as tables."""

from __future__ import annotations

import io
import re
from typing import cast

import pytest
from rich.console import Console

from raftify.cli.commands.describe import MAX_STATE_LENGTH, show_node
from raftify.errors import ConfigError
from raftify.raft.node.status.report import with_decoded
from tests.tools.cli.sample_program import TextCommand

LEADER: dict[str, object] = {
    "node_id": 1,
    "cluster_id": "default",
    "store_id": "6f1d6a52c1b04e0fa3f3a3e7d1b2c3d4",
    "address": "127.0.0.1:60061",
    "running_state": "running",
    "role": "leader",
    "term": 3,
    "vote": 1,
    "leader_id": 1,
    "leader_address": "127.0.0.1:60061",
    "first_index": 2,
    "last_index": 120,
    "committed": 119,
    "applied": 118,
    "persisted": 120,
    "snapshot_index": 1,
    "snapshot_term": 1,
    "election_elapsed": 4,
    "randomized_election_timeout": 17,
    "membership": {
        "index": 8,
        "voters": [1, 2],
        "learners": [10],
        "voters_outgoing": [],
        "learners_next": [],
        "auto_leave": False,
        "peers": {
            "1": {"address": "127.0.0.1:60061", "store_id": "6f1d6a52c1b0"},
            "10": {"address": "127.0.0.1:60070", "store_id": ""},
            "2": {"address": "127.0.0.1:60062", "store_id": "0a0b0c0d0e0f"},
        },
        "max_id": 10,
    },
    "progress": {
        "2": {
            "matched": 119,
            "next_idx": 121,
            "state": "replicate",
            "recent_active": True,
            "paused": False,
            "inflight": 1,
            "pending_snapshot": 0,
        },
    },
    "waiting": {"proposals": 5, "reads": 0, "conf_changes": 0},
    "queue": 7,
    "state_machine": "HashStore({'a': '1'})",
}


def shown(report: dict[str, object]) -> str:
    stream = io.StringIO()
    show_node(Console(file=stream, width=80, markup=False, highlight=False), report)
    return stream.getvalue()


EXPECTED = """\
Node 1

  address      127.0.0.1:60061
  cluster id   default
  state        running
  role         leader
  term         3
  voted for    node 1
  leader       node 1 at 127.0.0.1:60061

Log

  entries           2 to 120 (119 entries)
  persisted up to   120
  committed up to   119
  applied up to     118
  snapshot          index 1, term 1

Members, last change at index 8

  id   role            address           store id
   1   voter, leader   127.0.0.1:60061   6f1d6a52c1b0
   2   voter           127.0.0.1:60062   0a0b0c0d0e0f
  10   learner         127.0.0.1:60070   -

Replication progress

  id   match   next   state       active   paused   in flight   snapshot
   2     119    121   replicate   yes      no               1          0

Waiting requests

  proposals            5
  reads                0
  membership changes   0
  not processed yet    7

State machine

     HashStore({'a': '1'})
"""


def compact(text: str) -> list[str]:
    """Return the lines without trailing spaces, empty lines and horizontal rules."""
    lines = (line.rstrip() for line in text.splitlines())
    return [line for line in lines if line.strip("─ ")]


def test_report_of_a_leader() -> None:
    assert compact(shown(LEADER)) == compact(EXPECTED)


def test_output_fits_into_80_columns_without_colors() -> None:
    text = shown(LEADER)
    assert "\x1b" not in text
    assert max(map(len, text.splitlines())) <= 80


def test_report_of_a_follower() -> None:
    text = shown({**LEADER, "role": "follower", "progress": {}})
    assert "progress" not in text
    assert "election timer   4 of 17 ticks" in text


def test_joint_configuration() -> None:
    membership = {
        "index": 9,
        "voters": [1, 2],
        "voters_outgoing": [1, 3, 4],
        "learners": [5],
        "learners_next": [4],
        "auto_leave": True,
        "peers": {},
    }
    text = shown({**LEADER, "membership": membership})
    assert "last change at index 9 (joint, ends automatically)" in " ".join(text.split())
    roles = ("voter, leader", "incoming voter", "outgoing voter", "outgoing voter, next learner")
    for node_id, role in enumerate((*roles, "learner"), start=1):
        assert re.search(rf"^ +{node_id}   {role}  ", text, re.MULTILINE)
    membership["auto_leave"] = False
    text = shown({**LEADER, "membership": membership})
    assert "(joint, ends with leave-joint)" in " ".join(text.split())


@pytest.mark.parametrize("key", [*LEADER, None])
def test_missing_keys_are_tolerated(key: str | None) -> None:
    state = {k: v for k, v in LEADER.items() if key is not None and k != key}
    assert "Members" in shown(state)


def test_invalid_values_are_tolerated() -> None:
    state = {**LEADER, "membership": 5, "progress": ["x"], "waiting": None, "leader_id": 0}
    assert "leader       none" in shown(state)


def test_control_characters_are_replaced() -> None:
    text = shown({**LEADER, "state_machine": "\x1b[2Jgone [bold]x[/bold]", "cluster_id": "\x07"})
    assert "\x1b" not in text
    assert "\x07" not in text
    assert "[bold]x[/bold]" in text


def test_long_state_machine_is_truncated() -> None:
    text = shown({**LEADER, "state_machine": "x" * 1_000_000})
    assert text.count("x") < MAX_STATE_LENGTH + 100
    assert "--raw" in text


def entry(index: int, data: bytes, **other: object) -> dict[str, object]:
    """Return an entry in the format of a report."""
    item = {"index": index, "term": 3, "type": "normal", "size": len(data)}
    return {**item, "data_hex": data.hex(), "context_hex": "", **other}


def test_raw_report_contains_decoded_entries() -> None:
    listed = [
        entry(118, TextCommand("rain").encode()),
        entry(119, b"what?"),
        entry(120, b"", type="conf_change_v2"),
        {"index": 121, "type": "normal"},
        7,
    ]
    report = with_decoded({"last_entries": listed}, TextCommand)
    first, second, *rest = cast("list[dict[str, object]]", report["last_entries"])
    assert first["entry"] == "text: rain"
    assert str(second["decode_error"]).startswith("ValueError: ")
    assert rest == listed[2:]
    assert with_decoded({"node_id": 1}, TextCommand) == {"node_id": 1}
    with pytest.raises(ConfigError, match="must be a class of log entries or a function"):
        with_decoded(report, 7)  # type: ignore[arg-type]
