"""RemoteEvents: the watches of a client, on one stream of the etcd API.

A client's watches must continue without a gap when their member fails. All watches of a connection
share one Watch stream to one member, which `etcd/watch.py` serves. Each watch keeps `start`, the
next revision that it needs. When the stream fails, the client opens one to another member, and each
watch registers again from its `start`. Some errors reach the reader instead: a compacted revision,
a watch that the member refuses (Overloaded) or ends for another reason (QueryFailed), and a refused
caller.

Example: a watch has received revision 40, and its keys then do not change for hours. Revision 41 is
compacted meanwhile, so the watch could not resume there. Therefore the client sends a *progress
request* every 5 s. The response "revision 900" means that all watches of the stream have all their
events up to 900, and `start` becomes 901. These responses also show that the member works, and
`reach` uses them to wait for a revision. After 15 s without any response, the client changes to
another member.

A watch *registers* by a create request on the stream, and only when its reader waits in `next`. If
more than 1 MiB of its events are unread, the watch cancels its registration, and registers again
after the reader has taken them. So a slow reader does not block the stream or fill the memory. A
stream without watches ends after about 5 to 10 s.

Invariants:

- A reader gets each event once and in order, in complete revisions, or an error.
- Each registration has a new id, so late responses for an earlier registration are ignored.
- At most one progress request has no response.
"""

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
    QueryFailed,
    RaftifyError,
)
from raftify.raft.client import RaftServiceClient
from raftify.raft.config import Config
from raftify.raft.transport.services import decode_protobuf, run_stream

_METHOD: Final = "/etcdserverpb.Watch/Watch"
#: A watch with more unread bytes cancels its registration. It later resumes from the history.
_MAX_UNREAD_BYTES: Final = 1 << 20
#: Seconds between two progress requests. Each costs the member about as much as a write. A stream
#: that has had no watch between two responses ends.
_PROGRESS_INTERVAL: Final = 5.0
#: Seconds without a response after which the watches move to another member. The pings of gRPC are
#: not sufficient, because gRPC answers them even while the event loop of the member is blocked.
_MAX_SILENCE: Final = 15.0
#: The limit for the two keys of a watch together. It keeps the request below `MAX_REQUEST_BYTES`.
_MAX_RANGE_BYTES: Final = 1 << 20
#: Seconds before the next stream after a failure, and between the checks of `reach`.
_RETRY_INTERVAL: Final = 0.1
_PROGRESS: Final = pb.WatchRequest(progress_request={}).SerializeToString()


class _Unused(Exception):
    """Ends a stream that has no watches."""


class RemoteEvents:
    """The `EventSource` of a client. It opens its stream when the first watch registers."""

    def __init__(self, client: RaftServiceClient, config: Config) -> None:
        self._client = client
        self._config = config
        self._ids = itertools.count(1)
        #: The registered watches, by the id of their registration.
        self._watches: dict[int, RemoteWatch] = {}
        #: The encoded requests that the stream has not sent yet.
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None
        #: The timer of the next progress request. None while a request has no response, or without
        #: a stream.
        self._progress: asyncio.TimerHandle | None = None
        #: The highest revision in a response.
        self._revision = 0
        #: True if a watch has registered since the last progress response.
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
        """Request progress until a response has `revision`. Without a stream, return at once."""
        while self._revision < revision and self._task and not self._task.done():
            self._request_progress()
            await asyncio.sleep(_RETRY_INTERVAL)

    def _request_progress(self) -> None:
        """Send a progress request now, unless an earlier one still has no response."""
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
        """Register a watch from its `start` on, and open the stream if there is none."""
        if self._is_closed:
            raise NodeStopped("the connection to the cluster was closed")
        watch.id = next(self._ids)
        self._was_used = True
        self._watches[watch.id] = watch
        # The start revision 0 would mean "from now on". With `fragment`, the events of one revision
        # can exceed the size of a message.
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
        """End the registration of a watch. It keeps its complete events, and can register again."""
        if self._watches.pop(watch.id, None):
            request = pb.WatchRequest(cancel_request={"watch_id": watch.id})
            self._requests.put_nowait(request.SerializeToString())
        watch.id = 0
        watch.is_created = False
        watch.fragments = []
        watch.changed.set()

    def _reset(self, error: Exception | None = None) -> None:
        """End all registrations, because their stream has ended.

        With an `error`, each watch raises it. Otherwise each watch registers again in its `next`.
        """
        for watch in [*self._watches.values()]:
            watch.error = copy.copy(error)
            self._remove(watch)
        self._requests = asyncio.Queue()
        if self._progress is not None:
            self._progress.cancel()
            self._progress = None

    async def _run(self) -> None:
        """Open one stream after another, while any watch is registered."""
        failed: set[str] = set()
        while self._watches:
            try:
                await self._stream(failed)
            except _Unused:
                self._reset()
                continue
            except Exception as error:  # noqa: BLE001 - passed to the watches
                logging.getLogger("raftify").info("the watches lost their connection: %s", error)
                # A refused caller and a bug reach the readers. After other errors, the watches
                # resume.
                is_final = isinstance(error, PermissionDenied | PeerRejected)
                self._reset(error if is_final or not isinstance(error, RaftifyError) else None)
            await asyncio.sleep(_RETRY_INTERVAL)

    async def _stream(self, failed: set[str]) -> None:
        """Run one stream until it fails. It always ends with an exception.

        It uses the first member that is not in `failed`, and adds its address. When all members
        have failed, it begins again with the first.
        """
        view = await self._client.get_cluster_view()
        # The stream names its cluster. Without a cluster uid, any cluster would accept the stream.
        if not view.membership.peers:
            raise NoLeader("the node belongs to no cluster yet")
        addresses = self._client.addresses()
        if failed >= {*addresses}:
            failed.clear()
        failed.add(address := next(a for a in addresses if a not in failed))
        self._requests.put_nowait(_PROGRESS)
        # With this metadata, a member that has lost the leader ends the stream.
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
            # The member has refused a watch. The response has no id, so all watches without a
            # confirmation fail.
            for new in [w for w in self._watches.values() if not w.is_created]:
                new.error = Overloaded(response.cancel_reason)
                self._remove(new)
        elif response.watch_id < 0:
            # This is a progress response. It covers the watches that the member has confirmed.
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
            if response.compact_revision:
                watch.error = RevisionCompacted(response.compact_revision)
            else:
                watch.error = QueryFailed(f"the member ended the watch: {response.cancel_reason}")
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
    """The `EventStream` of one range in a client. Its events have no `KeyEvent.previous`."""

    def __init__(self, source: RemoteEvents, key: bytes, end: bytes, start: int) -> None:
        self._source = source
        self.key = key
        self.end = end
        #: The next revision that the watch needs. Earlier events were returned, or are in `events`.
        self.start = start
        #: `id` is that of the current registration, or 0 without one. `unread_bytes` counts the
        #: responses since `next` has last returned.
        self.id = self.unread_bytes = 0
        #: True after the member has confirmed the current registration.
        self.is_created = False
        #: The events of complete revisions that the reader has not taken yet.
        self.events: list[KeyEvent] = []
        #: The events of a response whose last fragment has not arrived. They can end inside a
        #: revision.
        self.fragments: list[KeyEvent] = []
        #: The error that `next` raises after it has returned `events`.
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
