"""The report of a node as tables."""

from __future__ import annotations

import io
import re

from rich.console import Console

from raftify.cli.describe import show_node
from tests.support.reports import progress, report

LEADER: dict[str, object] = {
    "cluster_id": "default",
    "address": "127.0.0.1:60061",
    "running_state": "running",
    "role": "leader",
    "term": 3,
    "vote": 1,
    "leader_id": 1,
    "leader_address": "127.0.0.1:60061",
    "compacted_index": 1,
    "last_index": 120,
    "committed": 119,
    "applied": 118,
    "persisted": 120,
    "snapshot": 1,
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
            "1": {"address": "127.0.0.1:60061"},
            "10": {"address": "127.0.0.1:60070"},
            "2": {"address": "127.0.0.1:60062"},
        },
        "max_id": 10,
    },
    "peers": progress(2, matched=119, next_idx=121, recent_active=True, inflight=1),
    "pending_proposals": 5,
    "queue": 7,
    "state_machine": "HashStore",
}


def shown(values: dict[str, object]) -> str:
    stream = io.StringIO()
    show_node(Console(file=stream, width=80, markup=False, highlight=False), report(1, **values))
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

  id   role            address
   1   voter, leader   127.0.0.1:60061
   2   voter           127.0.0.1:60062
  10   learner         127.0.0.1:60070

Replication progress

  id   match   next   state       active   paused   in flight   snapshot
   2     119    121   replicate   yes      no               1          0

Waiting requests

  proposals            5
  reads                0
  membership changes   0
  not processed yet    7

State machine

  class     HashStore
  version   1; the cluster is at 1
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
    text = shown({**LEADER, "role": "follower", "peers": {}})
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


def test_control_characters_are_replaced() -> None:
    text = shown({**LEADER, "state_machine": "\x1b[2Jgone [bold]x[/bold]", "cluster_id": "\x07"})
    assert "\x1b" not in text
    assert "\x07" not in text
    assert "[bold]x[/bold]" in text
