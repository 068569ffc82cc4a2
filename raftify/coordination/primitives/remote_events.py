"""RemoteEvents: the watches of a client, on one stream of the etcd API."""

from __future__ import annotations

import asyncio
import copy
import itertools
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.store.operations import KeyEvent, RevisionCompacted, StoredKey
from raftify.errors import (
    NodeStopped,
    NoLeader,
    Overloaded,
    PeerRejected,
    PeerUnreachable,
    PermissionDenied,
    ProposalTooLarge,
    RaftifyError,
)
from raftify.raft.client import RaftServiceClient
from raftify.raft.config import Config
from raftify.raft.transport.services import decode_protobuf, run_stream

_METHOD: Final = "/etcdserverpb.Watch/Watch"
#: A watch with more unread bytes pauses, and later receives its events from the history.
_MAX_UNREAD_BYTES: Final = 1 << 20
#: Seconds between two requests for the revision, from which idle watches can resume. Each costs
#: the member about as much as a write. A stream without a watch for this time ends.
_PROGRESS_INTERVAL: Final = 5.0
#: Seconds without a response after which the watches move to another member. gRPC answers pings
#: also while the event loop of a member is blocked.
_MAX_SILENCE: Final = 15.0
_MAX_RANGE_BYTES: Final = 1 << 20
_RETRY_INTERVAL: Final = 0.1
_PROGRESS: Final = pb.WatchRequest(progress_request={}).SerializeToString()


class _Unused(Exception):
    """Ends a stream that has no watches."""


class RemoteEvents:
    """Implements `EventSource`. After a failure, the watches continue on another member."""

    def __init__(self, client: RaftServiceClient, config: Config) -> None:
        self._client = client
        self._config = config
        self._ids = itertools.count(1)
        #: The watches on the current stream. Each registration has a new id.
        self._watches: dict[int, RemoteWatch] = {}
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None
        #: The timer of the next progress request; None while one has no response.
        self._progress: asyncio.TimerHandle | None = None
        #: The highest revision in a response.
        self._revision = 0
        #: A watch was added since the last progress response.
        self._was_used = False
        self._is_closed = False

    @contextmanager
    def watch(self, key: bytes, end: bytes, start: int) -> Iterator[RemoteWatch]:
        if len(key) + len(end) > _MAX_RANGE_BYTES:  # the member would end the whole stream
            raise ProposalTooLarge("the name or the prefix is too long for a watch: shorten it")
        watch = RemoteWatch(self, key, end, start)
        try:
            yield watch
        finally:
            self._remove(watch)

    async def reach(self, revision: int) -> None:
        while self._revision < revision and self._task and not self._task.done():
            self._request_progress()
            await asyncio.sleep(_RETRY_INTERVAL)

    def _request_progress(self) -> None:
        if self._progress is not None:
            self._progress.cancel()
            self._progress = None
            self._requests.put_nowait(_PROGRESS)

    async def close(self) -> None:
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        self._reset()

    def add(self, watch: RemoteWatch) -> None:
        if self._is_closed:
            raise NodeStopped("the connection to the cluster was closed")
        watch.id = next(self._ids)
        self._was_used = True
        self._watches[watch.id] = watch
        request = pb.WatchCreateRequest(
            key=watch.key,
            range_end=watch.end,
            start_revision=max(watch.start, 1),
            watch_id=watch.id,
            fragment=True,
        )
        self._requests.put_nowait(pb.WatchRequest(create_request=request).SerializeToString())
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="raftify-remote-watches")

    def _remove(self, watch: RemoteWatch) -> None:
        if self._watches.pop(watch.id, None):
            request = pb.WatchRequest(cancel_request={"watch_id": watch.id})
            self._requests.put_nowait(request.SerializeToString())
        watch.id = 0
        watch.is_created = False
        watch.fragments = []
        watch.changed.set()

    def _reset(self, error: Exception | None = None) -> None:
        """End all registrations. Without an `error`, the watches add themselves again."""
        for watch in [*self._watches.values()]:
            watch.error = copy.copy(error)
            self._remove(watch)
        self._requests = asyncio.Queue()
        if self._progress is not None:
            self._progress.cancel()
            self._progress = None

    async def _run(self) -> None:
        failed: set[str] = set()
        while self._watches:
            try:
                await self._stream(failed)
            except _Unused:
                self._reset()
                continue
            except Exception as error:  # noqa: BLE001 - passed to the watches
                logging.getLogger("raftify").info("the watches lost their connection: %s", error)
                is_final = isinstance(error, PermissionDenied | PeerRejected)
                self._reset(error if is_final or not isinstance(error, RaftifyError) else None)
            await asyncio.sleep(_RETRY_INTERVAL)

    async def _stream(self, failed: set[str]) -> None:
        view = await self._client.get_cluster_view()
        if not view.membership.peers:  # without its id, any cluster would accept the stream
            raise NoLeader("the node belongs to no cluster yet")
        addresses = self._client.addresses()
        if failed >= {*addresses}:
            failed.clear()
        failed.add(address := next(a for a in addresses if a not in failed))
        self._requests.put_nowait(_PROGRESS)
        # A member that is cut off from the leader ends the stream.
        metadata = (("hasleader", "true"),)
        loop = asyncio.get_running_loop()
        silence = asyncio.timeout(_MAX_SILENCE)

        def receive(data: bytes) -> None:
            if not silence.expired():
                silence.reschedule(loop.time() + _MAX_SILENCE)
            self._receive(data)

        try:
            async with silence:
                await run_stream(
                    address,
                    self._config,
                    _METHOD,
                    self._requests,
                    receive,
                    cluster=view,
                    metadata=metadata,
                )
        except TimeoutError:
            raise PeerUnreachable(f"{address} has sent nothing for {_MAX_SILENCE:g} s") from None

    def _receive(self, data: bytes) -> None:
        response = decode_protobuf(pb.WatchResponse, data)
        watch = self._watches.get(response.watch_id)
        self._revision = max(self._revision, response.header.revision)
        if response.created and response.canceled:
            # The response has no id, so it is not clear which of the new watches was refused.
            for new in [w for w in self._watches.values() if not w.is_created]:
                new.error = Overloaded(response.cancel_reason)
                self._remove(new)
        elif response.watch_id < 0:
            if not self._watches and not self._was_used:
                raise _Unused
            self._was_used = False
            for idle in self._watches.values():
                if idle.is_created:
                    idle.start = max(idle.start, response.header.revision + 1)
            self._progress = asyncio.get_running_loop().call_later(
                _PROGRESS_INTERVAL, self._request_progress
            )
        elif watch and response.canceled:
            watch.error = RevisionCompacted(response.compact_revision)
            self._remove(watch)
        elif watch:
            watch.is_created = True
            watch.fragments += [_event(event.kv) for event in response.events]
            watch.unread_bytes += len(data)
            if watch.fragments and not response.fragment:
                watch.events += watch.fragments
                watch.fragments = []
                watch.start = watch.events[-1].current.mod_revision + 1
                watch.changed.set()
                if watch.unread_bytes > _MAX_UNREAD_BYTES:
                    self._remove(watch)


class RemoteWatch:
    """Implements `EventStream`, without `KeyEvent.previous`. It has all events before `start`."""

    def __init__(self, source: RemoteEvents, key: bytes, end: bytes, start: int) -> None:
        self._source = source
        self.key = key
        self.end = end
        self.start = start
        self.id = self.unread_bytes = 0
        self.is_created = False
        self.events: list[KeyEvent] = []
        #: The first events of an incomplete response.
        self.fragments: list[KeyEvent] = []
        self.error: Exception | None = None
        self.changed = asyncio.Event()

    async def next(self) -> list[KeyEvent]:
        while not self.events:
            if self.error:
                raise self.error
            if not self.id:
                self._source.add(self)
            self.changed.clear()
            await self.changed.wait()
        events = self.events
        self.events = []
        self.unread_bytes = 0
        return events


def _event(kv: pb.KeyValue) -> KeyEvent:
    return KeyEvent(
        StoredKey(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease), None
    )
