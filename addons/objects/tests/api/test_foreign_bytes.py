"""No caller, member, backup or response can run code in a process that uses a `State` class."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import msgpack, structs

from addons.objects.tests.support.service import Journal
from addons.objects.tests.support.states import Bank, Members, SimulatedClient, replicated
from raftify import AbstractStateMachine, Config, RaftifyError, errors
from raftify.callers import Caller
from raftify.cli.main import main
from raftify.client.session import Session
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify_objects import Node
from raftify_objects.host.extension import calls_of
from raftify_objects.host.service import Service, split_request
from raftify_objects.state.definition import definition_of
from raftify_objects.store import records
from raftify_objects.store.replica import Replica
from tests.node.test_backups import download
from tests.support.ports import free_address
from tests.support.simulation import simulated

ACCOUNTS = definition_of(Bank).fields["accounts"]
assert ACCOUNTS.key is not None
ANN = ACCOUNTS.prefix + ACCOUNTS.key.pack("ann")


class Attack:
    """Input that creates `marker` if a process unpickles it, evaluates it, or calls its names."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker
        self.pickle = f"cos\nmkdir\n(V{marker}\ntR.".encode()
        self.expression = f"__import__('os').mkdir({str(marker)!r})"
        # BUILD sets the annotations of a class that the receiver trusts.
        self.build = (
            f"c{Bank.__module__}\nBank\n(N(V__annotations__\n(Vaccounts\nV{self.expression}\nddtb."
        ).encode()
        self.values = [self.pickle, self.build, msgpack.encode(msgpack.Ext(42, self.pickle))]


@pytest.fixture
def attack(tmp_path: Path) -> Iterator[Attack]:
    attack, annotations = Attack(tmp_path / "marker"), Bank.__annotations__
    pickle.loads(attack.pickle)
    attack.marker.rmdir()
    pickle.loads(attack.build)
    changed, Bank.__annotations__ = Bank.__annotations__, annotations
    assert changed == {"accounts": attack.expression}
    yield attack
    assert not attack.marker.exists()
    assert Bank.__annotations__ == {"accounts": "Table[str, int]"}


@pytest.mark.slow
@replicated(Bank)
async def test_the_requests_of_a_member_are_data(members: Members, attack: Attack) -> None:
    leader, follower, _ = await members.roles()
    await members.call(leader, Bank.deposit, "ann", 5)
    raft, deposit = members.callers[follower].raft, definition_of(Bank).commands["deposit"]
    session = Session(calls_of(raft).request, 10)

    async def send(data: bytes) -> None:
        for call in (raft.propose, calls_of(raft).request):
            with pytest.raises(errors.Rejected):
                await call(data)
        for call_with_result in (session.propose, raft.query):
            with pytest.raises(errors.Rejected):
                deposit.decode_result(await call_with_result(data))

    for value in attack.values:
        for data in (value, b"\x92\xa7deposit" + value, b"\x92\xa7deposit\x81\xa7account" + value):
            await follower.call(lambda _, data=data: send(data))  # type: ignore[misc]
    assert await members.agreed(lambda bank: dict(bank.accounts.items())) == {"ann": 5}


@pytest.mark.slow
@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("place", ["entry", "record", "shape"])
@replicated(Bank, invariants=False)
async def test_the_entries_of_a_leader_are_data(
    members: Members, attack: Attack, place: str, number: int
) -> None:
    """A leader can destroy the data and stop the members, but it cannot run code on them."""
    leader, *followers = await members.roles()
    await members.call(leader, Bank.deposit, "ann", 5)
    raft, head, data = members.callers[leader].raft, leader.machine.head, attack.values[number]
    if place != "entry":
        changes = records.Changes({ANN if place == "record" else records.SHAPE: data})
        new = structs.replace(head, id=(head.id[0], 1000), revision=head.revision + 1)
        data = msgpack.encode([head.id, new, [[new.revision, "", changes]], records.Changes()])

    async def append() -> None:
        await calls_of(raft).leadership(raft.metrics().term).append(data)

    with suppress(RaftifyError):
        await leader.call(lambda _: append())
    await asyncio.sleep(10)
    for node in followers:
        if node.running:
            with pytest.raises(RaftifyError):
                await members.read(node, Bank.balance, "ann")
        else:
            assert isinstance(node.failure, errors.StateMachineError)


class ForgedResponses:
    """A `Service` that answers each call with `response`."""

    response = b""

    def request(self, data: bytes, caller: Caller, deadline: float) -> asyncio.Future[bytes]:
        future = asyncio.get_running_loop().create_future()
        parts = split_request(data)
        future.set_result(self.response if parts and parts[0] else (1).to_bytes(8))
        return future

    def start_query(self, data: bytes, future: asyncio.Future[bytes]) -> None:
        future.set_result(self.response)


@simulated(1, machine=Journal)
async def test_the_responses_to_a_client_are_data(
    cluster: SimulatedCluster, attack: Attack
) -> None:
    node, service = await cluster.leader(), ForgedResponses()
    assert node.facade is not None
    calls_of(node.facade).serve(Service(request=service.request, start_query=service.start_query))
    assert isinstance(node.machine, Journal)
    node.machine.program_names = ("class Bank",)
    caller = SimulatedClient(Bank, cluster)

    def failure(name: str, argument: str, attributes: dict[str, Any]) -> bytes:
        values = {key: ("", msgpack.encode(value)) for key, value in attributes.items()}
        args = [("", msgpack.encode(argument))]
        return b"\xc1" + msgpack.encode([name, argument, [name], args, values])

    forged = [prefix + value for prefix in (b"", b"\xc1") for value in attack.values]
    forged += [failure(name, str(attack.marker), {}) for name in ("os.mkdir", "mkdir")]
    forged += [failure(name, attack.expression, {}) for name in ("eval", "builtins.eval")]
    for service.response in forged:
        with pytest.raises(RaftifyError):
            await caller.call(Bank.transfer, "ann", "bob", 1)
        with pytest.raises(RaftifyError):
            await caller.read(Bank.balance, "ann")

    hints = {"accounts": attack.expression}
    service.response = failure("KeyError", "ann", {"__annotations__": hints, "__class__": "Bank"})
    with pytest.raises(KeyError) as caught:
        await caller.read(Bank.balance, "ann")
    assert vars(caught.value) == {}
    await caller.client.close()


def forged_backup(snapshot: bytes) -> bytes:
    """Return a backup with valid checksums."""
    files = []

    class Forger(Journal):
        def snapshot(self) -> bytes:
            return snapshot

    async def scenario(cluster: SimulatedCluster[AbstractStateMachine]) -> None:
        await cluster.start(1)
        node = await cluster.leader()
        await node.call(lambda raft: raft.admin.make_snapshot())
        files.append(await download(node))
        await node.stop()

    simulate(scenario, machine=Forger)
    return files[0]


@pytest.mark.real
@pytest.mark.parametrize("place", ["snapshot", "record"])
def test_a_backup_is_data(tmp_path: Path, attack: Attack, place: str) -> None:
    snapshot, error, message = attack.pickle, RaftifyError, "not that of a State class"
    if place == "record":
        replica = Replica(None)
        replica.records.write(records.Changes({ANN: attack.pickle}))
        snapshot, error, message = replica.snapshot(), errors.QueryFailed, "Bank.accounts"
    file, address, data_dir = tmp_path / "backup", free_address(), tmp_path / "data"
    file.write_bytes(forged_backup(snapshot))
    # The addresses and the time in the backup are simulated.
    with patch("raftify.cli.backup.prepare_restore", return_value=0):
        assert main(["restore", str(file), f"--data-dir={data_dir}", f"--address={address}"]) == 0

    async def read() -> None:
        config = Config(tick_interval=0.01)
        async with Node(
            Bank, address=address, cluster=address, data_dir=data_dir, config=config
        ) as node:
            await node.read(Bank.balance, "ann")

    with pytest.raises(error, match=message):
        asyncio.run(read())
