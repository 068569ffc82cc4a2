"""Backups of real nodes, and the clusters that are restored from them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from examples.kvstore.log_store import SqliteStore
from examples.sqlite_counters import Increment, SqliteCounters
from raftify import Config, Raft, TlsConfig
from raftify.core.types import ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2
from raftify.errors import ConfigError, DeadlineExceeded, PeerRejected, Rejected
from raftify.errors.reasons import ErrorReason
from raftify.settings.peers import Peer
from raftify.storage import LogReader
from raftify.storage.key_value import Backend
from raftify.transport import connect
from raftify.transport.connection.authority import Authority
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from raftify.wire.records import BackupChunk, encode_peers
from tests.cli.log_directories import SQLITE
from tests.support import runs
from tests.support.backups import read_all
from tests.support.cli_process import CliProcess
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.releases.ledger import Book, Book2, Ledger

pytestmark = [pytest.mark.real, pytest.mark.slow]

INCREMENT = Increment("a").encode()


class Machines:
    """Starts nodes with a state machine on a disk. `name` selects their data."""

    def __init__(self, path: Path, stack: AsyncExitStack, cli: CliProcess) -> None:
        self.path, self.stack, self.cli = path, stack, cli
        self.file = path / "backup"
        self.addresses = [free_address() for _ in range(3)]

    async def start(
        self, name: str, address: str, backend: Backend | None = None, **settings: Any
    ) -> Raft[SqliteCounters]:
        opening = Raft.open(
            SqliteCounters(self.path / f"{name}.sqlite"),
            address=address,
            cluster=self.addresses,
            data_dir=self.path / name,
            backend=backend,
            config=Config(tick_interval=0.05, **settings),
        )
        return await self.stack.enter_async_context(opening)

    async def start_all(self, name: str, **settings: Any) -> list[Raft[SqliteCounters]]:
        nodes = [
            await self.start(f"{name}{i}", a, **settings) for i, a in enumerate(self.addresses)
        ]
        for node in nodes:
            await node.ready(timeout=60)
        return nodes

    async def run(self, *arguments: object) -> Any:
        code, out, err = await self.cli.run(*arguments, "--json")
        assert code == 0, err
        return json.loads(out)

    async def restore(self, name: str, address: str, *options: str) -> Any:
        directory = f"--data-dir={self.path / name}"
        return await self.run("restore", self.file, directory, f"--address={address}", *options)


@pytest.fixture
async def machines(tmp_path: Path) -> AsyncIterator[Machines]:
    async with CliProcess() as cli, AsyncExitStack() as stack:
        yield Machines(tmp_path, stack, cli)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the state of several nodes
            await asyncio.sleep(0.05)


@pytest.mark.parametrize(("old", "new"), [(None, SqliteStore), (SqliteStore, None)])
async def test_a_restore_with_the_other_backend(
    machines: Machines, old: Backend | None, new: Backend | None
) -> None:
    options = [SQLITE] if new else []
    first, second, _ = await machines.start_all("old", backend=old)
    await second.propose(INCREMENT)
    await second.admin.make_snapshot()
    await first.propose(INCREMENT)
    saved = await machines.run("backup", machines.addresses[1], machines.file)
    await first.propose(INCREMENT)
    await machines.stack.aclose()
    restored = await machines.restore("new0", machines.addresses[0], *options)
    assert restored["predecessor_uids"] == [saved["cluster_uid"]] != [restored["cluster_uid"]]
    first, *others = await machines.start_all("new", backend=new)
    await until(lambda: all(len(n.metrics().membership.conf_state.voters) == 3 for n in others))
    await first.quit()
    assert await others[0].propose(INCREMENT) == b"3"
    assert others[0].metrics().term > saved["term"] + 10**9


async def test_requests_that_are_repeated_after_a_restore(machines: Machines) -> None:
    """The repetitions name an index of the old cluster, as those of a running client do."""
    del machines.addresses[1:]
    (address,) = machines.addresses

    async def call(caller: bytes, number: int, since: int) -> bytes:
        remote = connect(address, Config())
        try:
            return await runs.propose(
                remote, INCREMENT, timeout=10, tag=(caller, number, 0, since, 0, 0)
            )
        finally:
            await remote.close()

    ann = b"a" * 12
    bob = b"b" * 12
    (old,) = await machines.start_all("old")
    first = old.metrics().applied
    assert await call(ann, 1, first) == b"1"
    second = await old.admin.make_snapshot()
    assert await call(bob, 1, second) == b"2"
    await machines.run("backup", address, machines.file)
    assert await call(bob, 2, second) == b"3"
    await machines.stack.aclose()
    await machines.restore("new0", address)
    (new,) = await machines.start_all("new")
    assert await new.propose(INCREMENT) == b"3"
    # The first call is in the snapshot, and the second in the log. The third one was lost.
    with pytest.raises(Rejected) as refusal:
        await call(ann, 1, first)
    assert refusal.value._reason is ErrorReason.CALL_FORGOTTEN
    assert await call(bob, 1, second) == b"2"
    assert await call(bob, 2, second) == b"4"


@pytest.mark.parametrize("has_switch", [False, True])
async def test_a_restore_after_a_release_that_has_converted_the_state(
    machines: Machines, has_switch: bool
) -> None:
    """A stale backup takes no snapshot, so its log has the entries of both versions."""
    address = machines.addresses[0]

    def start(name: str, ledger: Ledger) -> AbstractAsyncContextManager[Raft[Ledger]]:
        return Raft.open(ledger, address=address, cluster=address, data_dir=machines.path / name)

    async with start("old", Ledger("old")) as raft:
        assert await raft.propose(Book("a", 90)) == [90, 90]
    async with start("old", Ledger("declared")) as raft:
        await until(lambda: inside(raft).state.cluster_release.version == 2)
        assert await raft.propose(Book2("b", 5)) == [4, 94]
        await machines.run("backup", address, machines.file, *["--stale"] * has_switch)
    await machines.restore("new", address, "--force")
    async with start("new", ledger := Ledger("declared")) as raft:
        assert await raft.propose(Book2("c", 3)) == [2, 96]
    assert ledger.rows() == {"a": 9000, "b": 400, "c": 200}
    assert (ledger.cluster_version, ledger.calls["migrate"]) == (2, int(has_switch))


async def test_an_applied_entry_of_a_backup_cannot_be_rejected(machines: Machines) -> None:
    address = machines.addresses[0]

    def start(name: str, ledger: Ledger) -> AbstractAsyncContextManager[Raft[Ledger]]:
        return Raft.open(ledger, address=address, cluster=address, data_dir=machines.path / name)

    async with start("old", Ledger("old")) as raft:
        await raft.propose(Book("a", 90))
        index = inside(raft).applied
        await machines.run("backup", address, machines.file)
    await machines.restore("new", address, "--force")
    ledger = Ledger("old")
    ledger.fails = lambda key: key == "a"
    async with start("new", ledger) as raft:
        with pytest.raises(Rejected, match="so it counts"):
            await raft.admin.reject_failed_entry(index, force=True)


async def test_a_backup_contains_no_store_ids(machines: Machines) -> None:
    del machines.addresses[1:]
    (node,) = await machines.start_all("old")
    # A running learner would cause a snapshot, which replaces these entries in the backup.
    peer = Peer(2, free_address(), store_id="secret of the learner")
    add = ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 2)
    await node.change_config(ConfChangeV2(changes=(add,), context=encode_peers([peer])))
    remote = GrpcRemoteNode(machines.addresses[0], Config())
    machines.stack.push_async_callback(remote.close)
    await remote.request_id(free_address(), "secret of a reservation", timeout=30)
    await machines.run("backup", machines.addresses[0], machines.file)
    await machines.stack.aclose()
    with LogReader.open(machines.path / "old0") as log:
        store_ids = [peer.store_id.encode() for peer in log.membership.peers.values()]
        assert log.snapshot.metadata.index == 1
        assert sum(b"secret" in entry.data + entry.context for entry in log.entries()) == 2
    assert not any(store_id in machines.file.read_bytes() for store_id in (*store_ids, b"secret"))


async def test_a_backup_during_a_joint_configuration(machines: Machines) -> None:
    first, *_ = await machines.start_all("old")
    remove = ConfChangeSingle(ConfChangeType.REMOVE_NODE, first.metrics().node_id)
    await first.change_config(ConfChangeV2(ConfChangeTransition.EXPLICIT, (remove,)))
    await first.propose(INCREMENT)
    await until(lambda: first.metrics().membership.conf_state.voters_outgoing)
    await machines.run("backup", machines.addresses[0], machines.file)
    await machines.stack.aclose()
    await machines.restore("new0", machines.addresses[0])
    *_, last = await machines.start_all("new")
    assert await last.propose(INCREMENT) == b"2"
    await until(lambda: len(last.metrics().membership.conf_state.voters) == 3)


async def test_a_refused_backup_does_not_count_and_frees_its_place(machines: Machines) -> None:
    """The whole backup would fit into the buffers of the connection."""
    del machines.addresses[1:]
    await machines.start_all("old")
    remote = GrpcRemoteNode(machines.addresses[0], Config())
    machines.stack.push_async_callback(remote.close)

    async def refuse(_chunk: BackupChunk) -> None:
        raise ConfigError("another cluster")

    for _ in range(20):
        with pytest.raises(ConfigError):
            await remote.backup(refuse, timeout=30)
    assert not (await remote.inspect(timeout=30)).last_backup_time
    await read_all(remote)
    assert (await remote.inspect(timeout=30)).last_backup_time


async def test_snapshots_during_a_backup(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify.features.backups._CHUNK_BYTES", 64)
    del machines.addresses[1:]
    (node,) = await machines.start_all("old", snapshot_keep_entries=0)
    remote = GrpcRemoteNode(machines.addresses[0], Config())
    machines.stack.push_async_callback(remote.close)
    await node.propose(INCREMENT)
    await node.admin.make_snapshot()
    await node.propose_many([INCREMENT] * 49)
    data = bytearray()

    async def write(chunk: BackupChunk) -> None:
        data.extend(chunk.data)
        if len(data) < 2000:
            await node.propose(INCREMENT)
            await node.admin.make_snapshot()

    await remote.backup(write, timeout=30)
    machines.file.write_bytes(data)

    (snapshot,) = (machines.path / "old0" / "snapshots").glob("*.snap*")
    snapshot.write_bytes(bytes(snapshot.stat().st_size))
    code, _, error = await machines.cli.run("backup", machines.addresses[0], machines.file)
    assert (code, "is corrupted" in error) == (1, True)
    await until(lambda: not snapshot.exists())

    await machines.stack.aclose()
    await machines.restore("new0", machines.addresses[0])
    assert await (await machines.start_all("new"))[0].propose(INCREMENT) == b"51"


async def test_a_drill_with_the_production_list(machines: Machines) -> None:
    production, address = await machines.start_all("old"), free_address()
    await production[0].propose(INCREMENT)
    await machines.run("backup", machines.addresses[0], machines.file)
    command = ("restore", machines.file, f"--data-dir={machines.path / 'drill'}")
    code, _, error = await machines.cli.run(*command, f"--address={address}")
    assert (code, "has a leader" in error) == (1, True)
    await machines.restore("drill", address, "--force")
    drill = await machines.start("drill", address)
    with pytest.raises(DeadlineExceeded, match="another cluster with the same name"):
        await drill.ready(timeout=5)
    await production.pop(0).quit()  # a machine that loses its disk must not join the drill
    production.append(await machines.start("replaced", machines.addresses[0]))
    await production[2].ready(timeout=60)
    assert [await node.propose(INCREMENT) for node in production] == [b"2", b"3", b"4"]
    assert len(drill.metrics().membership.peers) == 1

    await drill.quit()
    machines.addresses = [address]  # as the guide says
    drill = await machines.start("drill", address)
    assert await drill.propose(INCREMENT, timeout=30) == b"2"
    assert await production[0].propose(INCREMENT) == b"5"


async def test_old_members_stop_after_a_restore(machines: Machines) -> None:
    await (await machines.start_all("old"))[0].propose(INCREMENT)
    await machines.run("backup", machines.addresses[1], machines.file)
    await machines.stack.aclose()
    await machines.restore("new", machines.addresses[0])
    new = await machines.start("new", machines.addresses[0])
    await new.ready(timeout=60)

    async def run_old(i: int) -> None:
        other = Machines(machines.path, AsyncExitStack(), machines.cli)
        other.addresses = machines.addresses
        with pytest.raises(PeerRejected, match="was recovered"):  # noqa: PT012
            async with asyncio.timeout(60), other.stack:
                await other.start(f"old{i}", machines.addresses[i])
                await asyncio.Event().wait()

    await asyncio.gather(run_old(1), run_old(2))
    assert await new.propose(INCREMENT, timeout=60) == b"2"


async def test_machines_with_other_certificates(machines: Machines) -> None:
    """The machine "two" restores at the old address of "one", which joins at another address."""
    authority = Authority.create(machines.path / "certs")
    one, two = (TlsConfig(directory=authority.issue(name, "member")) for name in ("one", "two"))
    del machines.addresses[1:]
    await (await machines.start_all("old", tls=one))[0].propose(INCREMENT)
    command = ("backup", machines.addresses[0], machines.file, "--certs")
    code, _, error = await machines.cli.run(*command, authority.issue("app", "client"))
    assert (code, "`--role admin`" in error) == (1, True)
    await machines.run(*command, authority.issue("operator", "admin"))
    await machines.stack.aclose()
    await machines.restore("new", machines.addresses[0])
    await machines.start("new", machines.addresses[0], tls=two)
    joined = await machines.start("joined", free_address(), tls=one)
    await joined.ready(timeout=60)
    assert await joined.propose(INCREMENT) == b"2"
    await until(
        lambda: {p.name for p in joined.metrics().membership.peers.values()} == {"one", "two"}
    )
