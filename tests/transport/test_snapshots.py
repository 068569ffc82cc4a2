"""Snapshot transfer: complete or not at all, with limited memory."""

from __future__ import annotations

import asyncio
import io
import threading
import tracemalloc
import zlib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO
from unittest.mock import patch

import pytest

from raftify.core.types import Message, MessageType, Snapshot, SnapshotMetadata
from raftify.errors import (
    SnapshotOutOfDate,
    StorageCorrupted,
    StorageFull,
)
from raftify.settings.config import Config
from raftify.transport.outgoing import sending_transport as snapshot_sender
from raftify.wire.records import SnapshotDescriptor
from tests.transport.fakes import (
    PATIENCE,
    FakeNode,
    FileSink,
    Machines,
    Running,
    files_in,
    message,
    snapshot_message,
)

pytestmark = pytest.mark.real

SMALL_CHUNKS = Config()
SMALL_CHUNKS._snapshot_chunk_bytes = 1000


@pytest.fixture
async def pair(machines: Machines, tmp_path: Path) -> tuple[Running, Running]:
    one = await machines.start(1, config=SMALL_CHUNKS)
    two = await machines.start(2, node=FakeNode(2, directory=tmp_path))
    one.knows(two)
    return one, two


@pytest.mark.slow
async def test_a_snapshot_is_received_as_a_file_and_a_message(
    pair: tuple[Running, Running], tmp_path: Path
) -> None:
    one, two = pair
    data = bytes(range(256)) * 40
    one.node.snapshot_bytes = data
    sent = snapshot_message(2, 1, data)
    one.transport.send([sent])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, True)]
    assert two.node.received == [sent]
    assert (tmp_path / "file10.snapshot").read_bytes() == data


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["asyncio_", "raftify-snapshot-in", "raftify-snapshot-close"])
async def test_a_lack_of_threads_fails_at_most_the_transfer(
    pair: tuple[Running, Running], caplog: pytest.LogCaptureFixture, prefix: str
) -> None:
    """The prefixes name the threads that read, write and close the file."""
    one, _ = pair
    start = threading.Thread.start
    files: list[BinaryIO] = []

    def start_others(thread: threading.Thread) -> None:
        if thread.name.startswith(prefix):
            raise RuntimeError("can't start new thread")
        start(thread)

    def open_file() -> BinaryIO:
        files.append(io.BytesIO(b"data"))
        return files[-1]

    one.node.open_file = open_file
    # The new pool has no idle thread.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, "asyncio"))
    with patch.object(threading.Thread, "start", start_others):
        one.transport.send([snapshot_message(2, 1, b"data")])
        await one.node.until(lambda: one.node.snapshots)
    is_sent = prefix == "raftify-snapshot-close"
    assert one.node.snapshots == [(2, is_sent)]
    assert files[0].closed if is_sent else "Overloaded: " in caplog.text
    assert not any(record.exc_info for record in caplog.records)
    one.transport.send([snapshot_message(2, 1, b"data", index=11)])
    await one.node.until(lambda: len(one.node.snapshots) == 2)
    assert one.node.snapshots[1] == (2, True)
    assert len(files) == (1 if prefix == "asyncio_" else 2), "a refused call has run later"


async def test_a_snapshot_without_a_file(pair: tuple[Running, Running], tmp_path: Path) -> None:
    one, two = pair
    sent = snapshot_message(2, 1, None)
    one.transport.send([sent])
    await one.node.until(lambda: one.node.snapshots)
    assert (one.node.snapshots, two.node.received) == ([(2, True)], [sent])
    assert files_in(tmp_path) == []


async def test_a_snapshot_with_an_empty_file(pair: tuple[Running, Running], tmp_path: Path) -> None:
    one, _ = pair
    one.node.snapshot_bytes = b""
    one.transport.send([snapshot_message(2, 1, b"")])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, True)]
    assert (tmp_path / "file10.snapshot").read_bytes() == b""


async def test_a_blocked_snapshot_does_not_delay_messages(pair: tuple[Running, Running]) -> None:
    """A snapshot must not delay heartbeats (camunda#6269)."""
    one, two = pair
    held = _BlockedFile(b"x" * 5000)
    one.node.open_file = lambda: held
    one.transport.send([snapshot_message(2, 1, b"x" * 5000)])
    await asyncio.to_thread(held.reached.wait)
    one.transport.send([message(2, 1, 1, MessageType.HEARTBEAT)])
    await two.node.until(lambda: two.node.received)
    assert one.node.snapshots == []
    held.release.set()
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, True)]


class _BlockedFile(io.BytesIO):
    """A file whose second `read` blocks until the test releases it."""

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self.reached = threading.Event()
        self.release = threading.Event()
        self._reads = 0

    def read(self, size: int | None = -1, /) -> bytes:
        self._reads += 1
        if self._reads == 2:
            self.reached.set()
            assert self.release.wait(20)
        return super().read(size)


async def test_a_snapshot_is_not_sent_twice_at_the_same_time(pair: tuple[Running, Running]) -> None:
    """redpanda#3245: the snapshot was sent again and again."""
    one, two = pair
    held = _BlockedFile(b"x" * 5000)
    one.node.open_file = lambda: held
    sent = snapshot_message(2, 1, b"x" * 5000)
    one.transport.send([sent])
    await asyncio.to_thread(held.reached.wait)
    one.transport.send([sent, snapshot_message(2, 1, b"x" * 5000)])
    held.release.set()
    await one.node.until(lambda: one.node.snapshots)
    one.transport.send([message(2, 1, 99)])
    await two.node.until(lambda: len(two.node.received) == 2)
    assert one.node.snapshots == [(2, True)]


@pytest.mark.slow
async def test_only_the_newest_waiting_snapshot_is_sent(pair: tuple[Running, Running]) -> None:
    one, two = pair
    held = _BlockedFile(b"x" * 5000)
    files: list[BinaryIO] = [held, io.BytesIO(b"newest")]
    one.node.open_file = lambda: files.pop(0)
    one.transport.send([snapshot_message(2, 1, b"x" * 5000, index=10)])
    await asyncio.to_thread(held.reached.wait)
    one.transport.send([snapshot_message(2, 1, b"waiting", index=11)])
    one.transport.send([snapshot_message(2, 1, b"newest", index=12)])
    held.release.set()
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, True)]
    assert [_index(m) for m in two.node.received] == [10, 12]


def _index(m: Message) -> int:
    assert m.snapshot is not None
    return m.snapshot.metadata.index


@pytest.mark.slow
async def test_snapshots_to_several_peers_are_sent_concurrently(
    machines: Machines, tmp_path: Path
) -> None:
    one = await machines.start(1, config=SMALL_CHUNKS)
    others = [
        await machines.start(i, node=FakeNode(i, directory=tmp_path / str(i))) for i in (2, 3)
    ]
    for other in others:
        assert other.node.directory is not None
        other.node.directory.mkdir()
    one.knows(*others)
    held = [_BlockedFile(b"x" * 5000), _BlockedFile(b"x" * 5000)]
    waiting: list[BinaryIO] = list(held)
    one.node.open_file = waiting.pop
    one.transport.send([snapshot_message(i, 1, b"x" * 5000) for i in (2, 3)])
    for file in held:
        await asyncio.to_thread(file.reached.wait)
    for file in held:
        file.release.set()
    await one.node.until(lambda: len(one.node.snapshots) == 2)
    assert sorted(one.node.snapshots) == [(2, True), (3, True)]


@pytest.mark.slow
async def test_the_next_snapshot_after_a_failed_one(
    pair: tuple[Running, Running],
) -> None:
    """A failed snapshot must not prevent the next one (nebula#1769)."""
    one, two = pair

    def gone() -> BinaryIO:
        raise SnapshotOutOfDate("the file is gone")

    one.node.open_file = gone
    one.transport.send([snapshot_message(2, 1, b"data")])
    await one.node.until(lambda: one.node.snapshots)
    one.node.open_file, one.node.snapshot_bytes = None, b"data"
    one.transport.send([snapshot_message(2, 1, b"data")])
    await one.node.until(lambda: len(one.node.snapshots) == 2)
    assert one.node.snapshots == [(2, False), (2, True)]
    assert len(two.node.received) == 1


@pytest.mark.parametrize("to", [2, 3])
async def test_an_unreachable_or_unknown_peer_is_reported(machines: Machines, to: int) -> None:
    one, two = await machines.start(1), await machines.start(2)
    one.knows(two)
    await two.transport.stop(grace=0)
    one.node.snapshot_bytes = b"data"
    one.transport.send([snapshot_message(to, 1, b"data")])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(to, False)]


@pytest.mark.slow
async def test_removing_a_peer_aborts_its_snapshot(pair: tuple[Running, Running]) -> None:
    one, two = pair
    held = _BlockedFile(b"x" * 5000)
    one.node.open_file = lambda: held
    one.transport.send([snapshot_message(2, 1, b"x" * 5000)])
    await asyncio.to_thread(held.reached.wait)
    one.knows()
    await one.node.until(lambda: one.node.snapshots)
    held.release.set()
    assert one.node.snapshots == [(2, False)]
    assert two.node.received == []


class _FrozenFile(_BlockedFile):
    """A file that also cannot be closed while `read` blocks."""

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self._lock = threading.Lock()
        self.closed_by: list[str] = []
        self.was_closed = threading.Event()

    def read(self, size: int | None = -1, /) -> bytes:
        with self._lock:
            return super().read(size)

    def close(self) -> None:
        self.closed_by.append(threading.current_thread().name)
        with self._lock:
            super().close()
        self.was_closed.set()


async def test_cancelling_a_transfer_does_not_block_the_event_loop(
    pair: tuple[Running, Running],
) -> None:
    """Otherwise a blocked disk would delay the heartbeats of the node."""
    one, _ = pair
    frozen = _FrozenFile(b"x" * 5000)
    one.node.open_file = lambda: frozen
    one.transport.send([snapshot_message(2, 1, b"x" * 5000)])
    await asyncio.to_thread(frozen.reached.wait)
    one.knows()
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, False)]
    assert not frozen.was_closed.is_set()
    frozen.release.set()
    assert await asyncio.to_thread(frozen.was_closed.wait, PATIENCE)
    assert threading.current_thread().name not in frozen.closed_by


class _CorruptedFile(io.BytesIO):
    def __init__(self, error: Exception) -> None:
        super().__init__(b"x")
        self._error = error

    def read(self, size: int | None = -1, /) -> bytes:
        raise self._error


@pytest.mark.parametrize("error", [StorageCorrupted("wrong checksum"), OSError(5, "I/O error")])
@pytest.mark.parametrize("when", ["open", "read"])
async def test_a_corrupted_local_file_is_reported(
    pair: tuple[Running, Running], error: Exception, when: str
) -> None:
    """Otherwise the same file would be sent repeatedly, and the follower would never catch up."""
    one, two = pair

    def open_file() -> BinaryIO:
        if when == "open":
            raise StorageCorrupted("it is missing")
        return _CorruptedFile(error)

    one.node.open_file = open_file
    sent = snapshot_message(2, 1, b"x" * 10)
    one.transport.send([sent])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, False)]
    assert [snapshot for snapshot, _ in one.node.damaged] == [sent.snapshot]
    assert two.node.received == []


async def test_a_corrupted_file_of_the_receiver_is_not_reported(
    pair: tuple[Running, Running], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = pair

    def damaged(self: FileSink) -> tuple[str, int, int]:
        raise StorageCorrupted("the receiver's own disk")

    monkeypatch.setattr(FileSink, "finish", damaged)
    one.node.snapshot_bytes = b"data"
    one.transport.send([snapshot_message(2, 1, b"data")])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, False)]
    assert one.node.damaged == []


async def test_an_aborted_snapshot_leaves_no_file(
    pair: tuple[Running, Running], tmp_path: Path
) -> None:
    """rocketmq-rust#4992: temporary files accumulated."""
    one, two = pair
    held = _BlockedFile(b"x" * 5000)
    one.node.open_file = lambda: held
    one.transport.send([snapshot_message(2, 1, b"x" * 5000)])
    await asyncio.to_thread(held.reached.wait)
    assert await asyncio.to_thread(two.node.sink_created.wait, PATIENCE)
    assert len(files_in(tmp_path)) == 1
    held.release.set()
    await one.transport.stop(grace=0)
    await two.transport.stop(grace=5)
    assert files_in(tmp_path) == []
    assert two.node.received == []


async def test_a_full_disk_of_the_receiver(
    pair: tuple[Running, Running],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    one, two = pair

    def full(self: FileSink, data: bytes, /) -> int:
        raise StorageFull("no space left on the device")

    monkeypatch.setattr(FileSink, "write", full)
    one.node.snapshot_bytes = b"data"
    one.transport.send([snapshot_message(2, 1, b"data")])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, False)]
    assert "StorageFull: no space left" in caplog.text
    await two.transport.stop(grace=5)
    assert files_in(tmp_path) == []


@pytest.mark.slow
async def test_a_blocked_receiver_causes_a_timeout(
    pair: tuple[Running, Running], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = pair
    release = threading.Event()

    def stuck(snapshot: Snapshot) -> None:
        release.wait(20)

    monkeypatch.setattr(two.node, "create_snapshot_sink", stuck)
    data = bytes(64 << 20)  # much more than gRPC buffers, so that a write must wait
    held = _BlockedFile(data)
    one.node.open_file = lambda: held
    try:
        one.transport.send([snapshot_message(2, 1, data)])
        assert await asyncio.to_thread(held.reached.wait, PATIENCE)
        # Not earlier: the timeout also limits the handshake, which is slow on a busy machine.
        monkeypatch.setattr(snapshot_sender, "PROGRESS_TIMEOUT", 0.2)
        held.release.set()
        await one.node.until(lambda: one.node.snapshots)
    finally:
        release.set()
    assert one.node.snapshots == [(2, False)]
    assert "did not accept a chunk" in caplog.text


async def test_the_snapshot_timeout(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    one = await machines.start(1, config=Config(snapshot_timeout=0.2))
    two = await machines.start(2)
    one.knows(two)

    async def never(messages: Sequence[Message]) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(two.node, "receive", never)
    one.transport.send([snapshot_message(2, 1, None)])
    await one.node.until(lambda: one.node.snapshots)
    assert one.node.snapshots == [(2, False)]


class _Zeros(io.RawIOBase):
    """A file of zeros that needs no memory."""

    def __init__(self, size: int) -> None:
        self._left = size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]  # any buffer in typeshed
        count = min(len(buffer), self._left)
        buffer[:count] = bytes(count)
        self._left -= count
        return count


@pytest.mark.release
async def test_300_megabytes_are_sent_with_little_memory(
    machines: Machines, tmp_path: Path
) -> None:
    """The default limit of 4 MB prevented new members (swarmkit#2374, cockroach#8275)."""
    size, chunk = 300 << 20, 1 << 20
    one = await machines.start(1)
    two = await machines.start(2, node=FakeNode(2, directory=tmp_path))
    one.knows(two)
    one.node.open_file = lambda: io.BufferedReader(_Zeros(size), chunk)
    crc32 = 0
    for _ in range(size // chunk):
        crc32 = zlib.crc32(bytes(chunk), crc32)
    descriptor = SnapshotDescriptor("big", size, crc32)
    m = snapshot_message(2, 1, None)
    m.snapshot = Snapshot(descriptor.encode(), SnapshotMetadata(index=10, term=2))
    resident = _resident_bytes()
    tracemalloc.start()
    try:
        one.transport.send([m])
        await one.node.until(lambda: one.node.snapshots, patience=50)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert one.node.snapshots == [(2, True)]
    assert (tmp_path / "big.snapshot").stat().st_size == size
    assert peak < 20 * chunk
    assert _resident_bytes() - resident < 60 * chunk


def _resident_bytes() -> int:
    """Return the resident memory of the process, including that of gRPC."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise AssertionError("no VmRSS in /proc/self/status")
