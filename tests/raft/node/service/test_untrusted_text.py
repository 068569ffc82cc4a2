"""Text and addresses from other programs cannot forge output or select a socket (issue 15)."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from pathlib import Path

import pytest

from raftify import Address, Config, Peer
from raftify.cli.commands.describe import show_metrics, show_node
from raftify.cli.commands.describe_directory import _print_table
from raftify.cli.format import Decoders
from raftify.cli.output import make_console, print_json, print_warning
from raftify.core.types import Entry
from raftify.errors import ConfigError, JoinRejected, MalformedMessage, NotLeader, PeerUnreachable
from raftify.raft.transport.connection.channel import Dialer
from raftify.raft.transport.connection.rpc_errors import classify_connection_error
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.raft.wire.codec import error_from_wire
from raftify.raft.wire.records import SetAddresses, SnapshotDescriptor, encode_command
from raftify.testing.simulation import SimulatedCluster
from tests.support.reports import report
from tests.support.simulation import simulated

FORGED = "a\x1b[2J\x9b\u202e[/bold]\r\nforged"
LOG = logging.getLogger("tests.untrusted")


@pytest.mark.parametrize("kind", ["NotLeader", "Overloaded", FORGED])
def test_a_received_error_is_one_short_line(kind: str) -> None:
    error = error_from_wire(pb.Error(kind=kind, message=FORGED * 1000, leader_address=FORGED))
    assert str(error).isprintable()
    assert len(str(error).encode()) < 1100
    assert not isinstance(error, NotLeader) or error.leader_address.isprintable()


def test_status_details_are_one_line() -> None:
    error = classify_connection_error(FORGED, FORGED, None)
    assert "".join([str(error), *error.__notes__]).isprintable()


@simulated(logger=LOG)
async def test_a_member_cannot_forge_log_lines(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await cluster.leader()
    absent = next(node for node in cluster.running() if node is not leader)
    absent.crash()
    command = encode_command(SetAddresses((Peer(absent.id, FORGED),)))
    leader.runtime.context.raw.propose_batch([Entry(context=command)])
    await asyncio.sleep(20)
    assert "problems.py" in [r.filename for r in caplog.records if "forged" in r.getMessage()]
    assert "".join(caplog.messages).isprintable()


def test_the_cli_prints_no_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    forged = report(1, cluster_id=FORGED, membership={"peers": {1: {"address": FORGED}}})
    show_node(make_console(), forged)
    show_metrics(make_console(), forged)
    entry = Entry(context=encode_command(SetAddresses((Peer(1, FORGED),))))
    _print_table(iter([entry]), 1, 1, Decoders())
    print_warning(FORGED)
    print_json(FORGED)
    out, err = capsys.readouterr()
    assert (out + err).replace("\n", "").isprintable()
    assert err.count("\n") == 1
    assert json.loads(out.splitlines()[-1]) == FORGED


@pytest.mark.parametrize(
    "host",
    [
        "unix", "UNIX", "unix-abstract", "vsock", "dns", "xds", "ipv4", "a%2fb", "a?b", "a#b",
        "a@b", "a,b", "a..b", "[]", "[unix:x]", "[:::]", "[::1%a]", "[::1],[::2]",
    ],
)  # fmt: skip
def test_an_address_has_only_a_host_and_a_port(host: str) -> None:
    with pytest.raises(ConfigError, match="invalid address"):
        Address.parse(f"{host}:7171")


@pytest.mark.parametrize("host", ["a_b-1.example.", "dns.example", "[::ffff:10.0.0.1]", "[::]"])
def test_usual_hosts_are_valid(host: str) -> None:
    assert Address.parse(f"{host}:7171").host == host


@pytest.mark.real
async def test_no_connection_to_a_unix_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("7171")
        listener.listen()
        listener.settimeout(0)
        dialer = Dialer("unix:7171", Config())
        with pytest.raises(PeerUnreachable):
            await dialer.stub(timeout=1)
        await dialer.close()
        with pytest.raises(BlockingIOError):
            listener.accept()[0].close()


@pytest.mark.parametrize("text", [FORGED, "x" * 1000], ids=["forged", "long"])
@simulated(1)
async def test_the_leader_stores_no_invalid_names(cluster: SimulatedCluster, text: str) -> None:
    leader = await cluster.leader()
    api = leader.runtime.api
    for peer in (Peer(1, "a:1", name=text), Peer(1, "a:1", store_id=text)):
        with pytest.raises(ConfigError, match="printable"):
            await api.set_peers([peer], timeout=1)
    with pytest.raises(JoinRejected):
        await api.request_id("b:1", text, timeout=1)


def test_a_snapshot_file_id_is_short() -> None:
    with pytest.raises(MalformedMessage):
        SnapshotDescriptor.decode(SnapshotDescriptor("a" * 300).encode())
