"""The framework's header of a snapshot file is hidden from the state machine."""

from __future__ import annotations

import io
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from raftify.concurrency.threads import Executors, ThreadWorker
from raftify.errors import StorageCorrupted
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.condition import StateCondition
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.records import file_header, split_snapshot
from tests.support.machines import Tally
from tests.support.simulation import simulated, tally


class Imitator(Tally):
    def snapshot(self) -> Any:
        return file_header(b"no table")

    def restore(self, data: bytes) -> Any:
        self.restored += data == self.snapshot()


@simulated(1, machine=Imitator)
async def test_a_snapshot_can_begin_with_any_bytes(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.admin.make_snapshot()
    await node.stop()
    node.start()
    assert tally(await cluster.leader()).restored == 1


def test_the_state_machine_sees_only_its_part_of_a_file() -> None:
    data = file_header(b"table") + bytes(200_000) + b"end"
    found, rest = split_snapshot(io.BytesIO(data))
    assert (found, rest.tell(), rest.seek(-3, io.SEEK_END)) == (b"table", 0, 200_000)
    assert (rest.seek(199_999), rest.read()) == (199_999, b"\x00end")
    with pytest.raises(StorageCorrupted):
        split_snapshot(io.BytesIO(data.replace(b"table", b"cable")))


@pytest.mark.parametrize("header", [b"", file_header(b"")], ids=["plain", "with a header"])
async def test_a_restore_holds_the_snapshot_in_memory_once(tmp_path: Path, header: bytes) -> None:
    path = tmp_path / "snapshot"
    size = 16 << 20
    worker = ThreadWorker("test")
    path.write_bytes(header + bytes(size))
    runner = StateMachineRunner(Imitator(), Executors(worker, worker, worker), StateCondition())
    tracemalloc.start()
    try:
        with path.open("rb") as file:
            await runner.restore(1, file)
        assert size <= tracemalloc.get_traced_memory()[1] < 1.5 * size
    finally:
        tracemalloc.stop()
        await worker.close()
