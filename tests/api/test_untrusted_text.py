"""Text and addresses from other programs cannot forge output or select a socket."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftify import Config, MemStorage, Peer, Peers, Raft, create_client
from raftify.cli.describe import _print_table, show_metrics, show_node
from raftify.cli.format import Decoders
from raftify.cli.output import make_console, print_json, print_warning
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry
from raftify.errors import ConfigError, JoinRejected, MalformedMessage, NotLeader, PeerUnreachable
from raftify.settings.peers import Address
from raftify.testing.simulation import SimulatedCluster
from raftify.transport.connection.channel import Dialer
from raftify.transport.connection.rpc_errors import classify_connection_error
from raftify.transport.grpc_transport import resolve_own_address
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.codec import error_from_wire
from raftify.wire.records import SetAddresses, SnapshotDescriptor, encode_command, encode_peers
from tests.support.inspection import inside
from tests.support.machines import Tally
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


@pytest.mark.slow
@simulated(logger=LOG)
async def test_a_member_cannot_forge_log_lines(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await cluster.leader()
    absent = next(node for node in cluster.running() if node is not leader)
    absent.crash()
    command = encode_command(SetAddresses((Peer(absent.id, FORGED),)))
    inside(leader).raw.propose_batch([Entry(context=command)])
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


@pytest.mark.slow
@simulated(1)
async def test_a_member_cannot_have_an_address_that_is_no_machine(
    cluster: SimulatedCluster,
) -> None:
    leader, client = inside(await cluster.leader()).api, create_client("a:1")
    add = (ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 2),)

    def add_learner(peer: Peer) -> Any:
        return leader.change_config(
            ConfChangeV2(changes=add, context=encode_peers([peer])), timeout=1
        )

    calls: list[Callable[[str], Any]] = [
        lambda address: Peers({1: address}),
        lambda address: Raft.bootstrap(1, address, MemStorage(), Tally()),
        lambda address: Raft.request_id(address, "a:1"),
        client.request_id,
        lambda address: client.set_peers({1: address}),
        lambda address: client.add_learner(2, address),
        lambda address: leader.request_id(address, "", timeout=1),
        lambda address: leader.set_peers([Peer(1, address)], timeout=1),
        lambda address: add_learner(Peer(2, address)),
        lambda address: add_learner(Peer(2, "b:1", peer_address=address)),
    ]
    hosts = (
        "0.0.0.0 0 0x0 0.0 000.0.0.0 0.0.0.0. [::] [0::0] [::ffff:0.0.0.0] [::ffff:0:0] 224.0.0.1 "
        "[ff02::1] 255.255.255.255 4294967295 [fe80::1]"
    )
    for call, host in product(calls, hosts.split()):
        with pytest.raises(ConfigError, match="does not identify a machine"):
            await call(f"{host}:7171")
    Peers({1: "0.example:1", 2: "10.0.0.255:1", 3: "[::ffff:10.0.0.1]:1", 4: "169.254.0.1:1"})


@pytest.mark.real
async def test_a_name_must_not_resolve_to_all_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    found = socket.getaddrinfo("0.0.0.0", 0, type=socket.SOCK_STREAM)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", AsyncMock(return_value=found))
    assert await resolve_own_address("0:0") == ["0.0.0.0:0"]
    with pytest.raises(ConfigError, match="does not identify a machine"):
        await resolve_own_address("blocked.example:0")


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
    api = inside(leader).api
    for peer in (Peer(1, "a:1", name=text), Peer(1, "a:1", store_id=text)):
        with pytest.raises(ConfigError, match="printable"):
            await api.set_peers([peer], timeout=1)
    with pytest.raises(JoinRejected):
        await api.request_id("b:1", text, timeout=1)


def test_a_snapshot_file_id_is_short() -> None:
    with pytest.raises(MalformedMessage):
        SnapshotDescriptor.decode(SnapshotDescriptor("a" * 300).encode())
