"""This release understands a node of 0.3.0: its sessions, its tail file and its report.

The archive `0.3.0` has these files:

    crashed/       a copy of the running node's directory: a snapshot, and entries in the tail file
    stopped/       the directory after a clean stop
    backup         the file of `raftify-cli backup`
    call.json      the last request of a client's session and its response, in hexadecimal
    report.json    the node's answer to `raftify-cli status`
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from raftify import Raft
from raftify.errors import StorageCorrupted
from raftify.storage import LogReader
from raftify.wire.report import decode_report
from tests.compatibility.archives import data_of, node_options, unpack
from tests.compatibility.programs import Words
from tests.support.ports import free_address

pytestmark = pytest.mark.usefixtures("no_listening")


def last_request(files: Path) -> bytes:
    """Return the last request of the old client."""
    return bytes.fromhex(json.loads((files / "call.json").read_text())["request"])


@pytest.mark.real
@pytest.mark.usefixtures("same_machine")
@pytest.mark.parametrize("source", ["stopped", "crashed", "backup"])
async def test_a_node_continues_with_old_data(source: str, tmp_path: Path) -> None:
    """The last word is in a request of a session."""
    unpack("0.3.0", tmp_path)
    address = free_address()
    options = node_options(address, data_of(tmp_path, source, address))
    async with asyncio.timeout(50), Raft.open(Words(), **options) as raft:
        await raft.ready(timeout=30)
        assert json.loads(await raft.query(b"")) == ["ann", "bob", "eve"]
        assert await raft.propose(b"new") == b"4"
        assert set(raft.metrics().membership.blocked_names) == {"early", "late"}


def test_the_crashed_node_needs_its_snapshot_and_its_tail_file(tmp_path: Path) -> None:
    """Otherwise a start with the crashed directory would not cover their formats."""
    unpack("0.3.0", tmp_path)
    with LogReader.open(tmp_path / "crashed") as log:
        assert 1 < log.snapshot.metadata.index < log.last_index
    last_word = b"eve"
    assert last_word in last_request(tmp_path)
    assert last_word in (tmp_path / "crashed/log.tail").read_bytes()
    (tmp_path / "crashed/log.tail").unlink()
    with pytest.raises(StorageCorrupted, match="is missing"):
        LogReader.open(tmp_path / "crashed")


def test_the_report_of_an_old_node_is_understood(tmp_path: Path) -> None:
    unpack("0.3.0", tmp_path)
    report = decode_report((tmp_path / "report.json").read_text())
    assert report.version == "0.3.0"
    assert report.is_leader
    assert report.membership.peers[1].name == "one"
