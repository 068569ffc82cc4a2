"""SnapshotCalls: lets the state machine write its state to a file, behind the runner's header.

The *stall* of a snapshot is the time in which it holds the lock, so that no entry is applied. A
`write_snapshot` can shorten it by returning a function for the slow part of its work.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from hashlib import blake2b
from typing import Final

from raftify.concurrency.threads import SerialExecutor
from raftify.core.types import SnapshotMetadata
from raftify.errors import NodeStopped
from raftify.node.apply.machine_calls import call_for_future, call_to_end
from raftify.node.apply.runner import StateMachineRunner
from raftify.state_machine import BinaryWriter, StreamingStateMachine
from raftify.wire.snapshot_header import HEADER_PREFIX, file_header

#: Size of the chunks in which the bytes of a snapshot are written to its file.
_WRITE_BYTES: Final = 1 << 20


class SnapshotCalls:
    """Calls `snapshot` or `write_snapshot`. `writer` is the snapshot thread."""

    def __init__(self, runner: StateMachineRunner, writer: SerialExecutor) -> None:
        self._runner = runner
        self._calls = runner.calls
        self._writer = writer

    async def snapshot(
        self, get_metadata: Callable[[], SnapshotMetadata | None], sink: BinaryWriter
    ) -> SnapshotMetadata | None:
        """Write a snapshot of the state to `sink`; return its metadata.

        `get_metadata` is called while no entry is being applied, so that it describes exactly this
        state.

        Returns None, and the caller must discard the sink, if `get_metadata` returned None or
        `can_snapshot` is False for that index.
        """
        runner = self._runner
        machine = runner.state_machine
        loop = asyncio.get_running_loop()
        file = _SnapshotWriter(sink)
        try:
            async with self._lock_until_idle():
                metadata = get_metadata()
                if metadata is None or not runner.can_snapshot(metadata.index):
                    return None
                runner.condition.check_intact()
                self._calls.begin("snapshot")
                runner.durations.on_snapshot_begun()
                start = loop.time()
                file.header = await runner.encode_header()
                if isinstance(machine, StreamingStateMachine):
                    writing = self._calls.run(machine.write_snapshot, file)
                    finish = await self._calls.guard("snapshot", metadata.index, writing)
                else:
                    finish = partial(file.write, await self._snapshot_bytes(metadata.index))
                runner.durations.on_stall(loop.time() - start)
            # Entries are applied again while the rest is written.
            if finish is not None:
                finishing = self._writer.run(call_for_future, partial(call_to_end, finish))
                await self._calls.guard("snapshot", metadata.index, finishing)
            await self._writer.run(file.flush)
        finally:
            file.stop()
        runner.durations.on_snapshot(loop.time() - start)
        return metadata

    async def hash_snapshot(self) -> bytes:
        """Return a hash of the bytes of a snapshot, without writing a file."""
        sink = _HashWriter()
        await self.snapshot(SnapshotMetadata, sink)
        self._runner.durations.forget_snapshot()
        return sink.hash.digest()

    @asynccontextmanager
    async def _lock_until_idle(self) -> AsyncIterator[None]:
        """Hold the lock. After a cancellation, also until the call on the thread has returned."""
        await self._calls.lock.acquire()
        with ExitStack() as stack:
            stack.callback(self._calls.lock.release)
            try:
                yield
            except asyncio.CancelledError:
                # The thread runs its calls in order, so this empty call ends after the running one.
                idle = self._calls.thread.run(lambda: None)
                idle.add_done_callback(lambda _: self._calls.lock.release())
                stack.pop_all()
                raise

    async def _snapshot_bytes(self, index: int) -> bytes:
        """Return the result of the state machine's `snapshot` method."""
        machine = self._runner.state_machine
        data: object
        if inspect.iscoroutinefunction(machine.snapshot):
            with self._calls.current:
                data = await self._calls.guard("snapshot", index, machine.snapshot())
        else:
            data = await self._calls.guard("snapshot", index, self._calls.run(machine.snapshot))
        if not isinstance(data, bytes | bytearray | memoryview):
            error = TypeError(f"snapshot returned {type(data).__name__}, not bytes")
            raise self._calls.failure("snapshot", index, error)
        return bytes(data)


class _HashWriter:
    """A file that keeps only the hash of its content."""

    def __init__(self) -> None:
        self.hash = blake2b(digest_size=16)

    def write(self, data: bytes, /) -> int:
        self.hash.update(data)
        return len(data)


class _SnapshotWriter:
    """The file that the state machine writes its snapshot to. It joins small writes.

    After `stop` it rejects further data, so that the node can stop while a thread is writing.
    """

    def __init__(self, sink: BinaryWriter) -> None:
        self._sink = sink
        self._buffer = bytearray()
        #: The result of `encode_header`. None after the header was written.
        self.header: bytes | None = b""
        self._is_stopped = False

    def write(self, data: bytes, /) -> int:
        if self._is_stopped:
            raise NodeStopped("the node stopped before its snapshot was complete")
        if len(data) < _WRITE_BYTES:
            self._buffer += data
            if len(self._buffer) >= _WRITE_BYTES:
                self.flush()
            return len(data)
        self._write_header(data)
        self.flush()
        view = memoryview(data)
        for start in range(0, len(data), _WRITE_BYTES):
            if not self._is_stopped:
                self._sink.write(bytes(view[start : start + _WRITE_BYTES]))
        return len(data)

    def _write_header(self, following: bytes = b"") -> None:
        """Write the header once. `following` is the data that comes after the buffer."""
        header, self.header = self.header, None
        size = len(HEADER_PREFIX)
        if header == b"" and (self._buffer[:size] + following[:size]).startswith(HEADER_PREFIX):
            header = file_header(b"")  # otherwise the data would be read as a header
        if header:
            self._sink.write(header)

    def flush(self) -> None:
        self._write_header()
        data, self._buffer = self._buffer, bytearray()
        if data:
            self._sink.write(bytes(data))

    def stop(self) -> None:
        self._is_stopped = True
