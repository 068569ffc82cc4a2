"""The gRPC service Watch of etcd.

One stream carries many watches, which the client creates and cancels with requests. The number of
watches is limited for each stream and for the node, and each caller has a share of the node's
limit. A refused watch does not end its stream.

Each watch has a task that takes events from the member's `WatchHub` (`store/watches.py`), applies
the client's filters, and sends them. If the client does not read, these tasks wait. Their watches
fall behind in the hub, and later read the history. A watch whose events were compacted is cancelled
with `compact_revision`. A watch is also cancelled if a response would be too large for a message.
With the option `fragment`, large responses are split instead.

After a lost connection, a client resumes each watch after the last revision that it has received.
This can also be the revision of a *progress response*, which has no events. The client asks for one
with a progress request, for all watches of the stream. A watch with `progress_notify` gets one
every 5 s while it has no unsent events. A wrong revision in such a response would lose or repeat
events.

Example: the member is at revision 50, and a watch has sent its events only up to 40. A progress
response with 50 would make the client skip 41 to 50 after a reconnect. So the response to a
progress request waits until all watches have caught up. It also waits if the client has come from
another member and resumes at 60, because the client would go back to 51. It does not wait for a
watch that starts at a revision which the whole cluster has not reached.

Invariants:

- The response `created` precedes all events of its watch, and nothing follows `canceled`.
- All events of one revision are in one response, unless the watch has set `fragment`.
- Only the holder of `_Stream._sending` takes events or sends a response. So a progress response
  cannot pass events that a task has already taken.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd.call import EtcdCall
from raftify.coordination.etcd.responses import key_value
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.operations import ALL, KeyEvent, RevisionCompacted
from raftify.coordination.store.watches import LocalWatch
from raftify.errors import NoLeader, Overloaded, ProposalDropped, RaftifyError

#: The limits for the sum of the *weights* of the watches on one stream and on one node. A watch
#: needs 5 KiB. Its weight is 1, plus 1 for each KiB of its request. A watch with a higher weight
#: than 1 is accepted only up to half of the node's limit, so a few large requests cannot exclude
#: other clients.
_MAX_STREAM_WATCHES: Final = 20_000
_MAX_NODE_WATCHES: Final = 40_000
#: For a watch with `fragment`, a response is split at this size.
_FRAGMENT_BYTES: Final = 1 << 20
#: Seconds between the responses for `progress_notify`.
_NOTIFY_INTERVAL: Final = 5.0
#: Seconds between the checks whether a progress request can be answered: at first, and at most.
_FIRST_DELAY: Final = 0.005
_MAX_DELAY: Final = 0.2
#: The `watch_id` of a response that belongs to no single watch.
_WHOLE_STREAM: Final = -1


async def watch(call: EtcdCall, _: object) -> None:
    """Serve a Watch stream until the client or the member ends it."""
    try:
        async with asyncio.TaskGroup() as tasks:
            await _Stream(call, tasks).serve()
    except* (NoLeader, Overloaded):
        # The Go client would end its watches after the statuses of these errors. ProposalDropped
        # becomes UNAVAILABLE with "leader changed", after which it reconnects.
        raise ProposalDropped("the state is not available") from None


@dataclass(slots=True)
class _Watch:
    """One watch of a stream. `source` is None until its task has started."""

    request: pb.WatchCreateRequest
    task: asyncio.Task[None]
    source: LocalWatch | None = None
    #: True if the cluster had not reached the start revision. The client has then chosen a future
    #: revision, and is not resuming from a member that is ahead of this one.
    is_future: bool = False

    def is_at(self, revision: int) -> bool:
        """Return True if a progress response with the hub's `revision` is correct for this watch.

        A client that resumes after `revision` must miss no event, so the watch must be idle. It
        must also get no event twice, so the watch must not be ahead of `revision`.
        """
        start = max(revision + 1, self.request.start_revision if self.is_future else 0)
        return bool(self.source and self.source.is_idle and self.source.start <= start)


class _Stream:
    """The watches of one Watch call.

    An idle stream has no timer, unless a watch has had `progress_notify`.
    """

    def __init__(self, call: EtcdCall, tasks: asyncio.TaskGroup) -> None:
        self._call = call
        self._member = call.member
        self._tasks = tasks
        self._watches: dict[int, _Watch] = {}
        #: The next id for a watch whose client has not chosen one.
        self._next_id = 0
        #: The sum of the weights of this stream's watches.
        self._weight = 0
        self._sending = asyncio.Lock()
        #: The number of progress requests without a response. `_answer_progress` runs while it is
        #: not 0.
        self._progress_requests = 0
        #: True after the task of `_notify_progress` was started.
        self._is_notifying = False

    async def serve(self) -> None:
        """Process the client's requests. As in etcd, the watches continue after the last one."""
        while request := await self._call.receive():
            match request.WhichOneof("request_union"):
                case "create_request":
                    await self._create(request.create_request)
                case "cancel_request":
                    await self._cancel(request.cancel_request.watch_id)
                case "progress_request":
                    if not self._progress_requests:
                        self._tasks.create_task(self._answer_progress())
                    self._progress_requests += 1
        await asyncio.Event().wait()

    async def _send(self, watch_id: int, revision: int, **fields: Any) -> None:
        header = self._call.header(revision)
        try:
            await self._call.send(pb.WatchResponse(header=header, watch_id=watch_id, **fields))
        except BaseException as error:
            # The exception stays in reference cycles of the tasks and their TaskGroup until the
            # next garbage collection. Its frames must not keep the large response for that long.
            del fields
            traceback.clear_frames(error.__traceback__)
            raise

    async def _create(self, received: pb.WatchCreateRequest) -> None:
        """Start a watch and confirm it, or refuse it with a reason."""
        # Make a copy. `received` is a part of the whole request, and would keep all of it in
        # memory, including unknown fields that the weight does not count.
        request = pb.WatchCreateRequest.FromString(received.SerializeToString())
        # As in etcd, an empty key means the lowest key, which is one zero byte.
        request.key = request.key or ALL
        weight = 1 + request.ByteSize() // 1024
        revision = (await self._call.local_header()).revision

        def release(_: object) -> None:
            self._weight -= weight
            self._member.watch_count -= weight
            self._call.context.count("watches", -weight)

        async with self._sending:
            if reason := self._problem(request, weight):
                await self._send(
                    _WHOLE_STREAM, revision, created=True, canceled=True, cancel_reason=reason
                )
                return
            if not request.watch_id:
                while self._next_id in self._watches:
                    self._next_id += 1
                request.watch_id = self._next_id
                self._next_id = self._next_id + 1
            request.start_revision = request.start_revision or revision + 1
            task = self._tasks.create_task(self._run(request))
            self._weight += weight
            self._member.watch_count += weight
            self._call.context.count("watches", weight)
            task.add_done_callback(release)
            self._watches[request.watch_id] = _Watch(request, task)
            if request.progress_notify and not self._is_notifying:
                self._is_notifying = True
                self._tasks.create_task(self._notify_progress())
            await self._send(request.watch_id, revision, created=True)

    def _problem(self, request: pb.WatchCreateRequest, weight: int) -> str:
        """Return the reason to refuse a new watch, or "" to accept it."""
        if request.range_end not in (b"", ALL) and request.key >= request.range_end:
            return "mvcc: watcher range is empty"
        if request.watch_id and request.watch_id in self._watches:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if request.watch_id < 0 or request.start_revision < 0:
            return "watch_id and start_revision must not be negative"
        node_limit = _MAX_NODE_WATCHES if weight == 1 else _MAX_NODE_WATCHES // 2
        if (
            self._weight + weight > _MAX_STREAM_WATCHES
            or self._member.watch_count + weight > node_limit
        ):
            return (
                f"too many watches: the limits are {_MAX_STREAM_WATCHES} for a stream and "
                f"{node_limit} for a node, and this one counts as {weight}; "
                "cancel some, or watch a prefix"
            )
        if weight > self._call.context.available("watches", _MAX_NODE_WATCHES):
            return (
                f"too many watches: this node has {self._member.watch_count}, and this client has "
                "used up its share; cancel some, or watch a prefix"
            )
        return ""

    async def _cancel(self, watch_id: int) -> None:
        revision = (await self._call.local_header()).revision
        # With the lock, the task is not sending. Cancelling it in a write would break the stream.
        async with self._sending:
            if found := self._watches.pop(watch_id, None):
                found.task.cancel()
                await self._send(watch_id, revision, canceled=True)

    async def _run(self, request: pb.WatchCreateRequest) -> None:
        """Send the events of one watch. If it cannot continue, send `canceled` with the cause."""
        own = self._watches[request.watch_id]
        hub = self._member.hub
        reason = ""
        compacted = 0
        try:
            with hub.watch(request.key, request.range_end, request.start_revision) as source:
                own.source = source
                while not reason:
                    await source.wait()
                    async with self._sending:
                        await source.fill()
                        await self._call.context.wait_for_room()
                        reason = await self._send_page(request, source) if source.pages else ""
        except RevisionCompacted as error:
            compacted = error.revision
        async with self._sending:
            del self._watches[request.watch_id]
            await self._send(
                request.watch_id, 0, canceled=True, compact_revision=compacted, cancel_reason=reason
            )

    async def _send_page(self, request: pb.WatchCreateRequest, source: LocalWatch) -> str:
        """Send the first page of `source` as one response, or as fragments.

        Return "", or the reason to cancel the watch if the response would be too large.
        """
        # 1 KiB remains for the other fields of the response.
        limit = self._member.config.max_grpc_message_bytes - 1024
        revision = source.pages[0].events[-1].current.mod_revision
        part = list[pb.Event]()
        size = 0
        for event in _selected(request, source.drain()):
            event_size = event.ByteSize() + 5  # with its tag and length
            if request.fragment and part and size + event_size > _FRAGMENT_BYTES:
                await self._send(request.watch_id, revision, events=_emptied(part), fragment=True)
                size = 0
            part.append(event)
            if (size := size + event_size) > limit:
                remedy = "increase it" if request.fragment else "create the watch with `fragment`"
                return (
                    f"the events of revision {event.kv.mod_revision} exceed "
                    f"Config.max_grpc_message_bytes: {remedy}"
                )
        if part:
            await self._send(request.watch_id, revision, events=_emptied(part))
        return ""

    async def _answer_progress(self) -> None:
        """Answer each progress request when all watches have reached the member's revision.

        The revision is read when the work on this request begins. The response can have a later
        one.
        """
        while self._progress_requests:
            wanted = (await self._call.local_header()).revision
            delay = _FIRST_DELAY
            while True:
                async with self._sending:
                    revision = self._member.hub.revision if self._watches else wanted
                    watches = self._watches.values()
                    if revision >= wanted and all(each.is_at(revision) for each in watches):
                        await self._send(_WHOLE_STREAM, revision)
                        break
                await asyncio.sleep(delay)
                await self._find_future_watches()
                delay = min(2 * delay, _MAX_DELAY)
            self._progress_requests -= 1

    async def _find_future_watches(self) -> None:
        """Set `is_future` for the watches that start beyond the revision of the whole cluster.

        A watch can also start beyond the hub's revision because this member is behind. Only a
        linearizable read can tell the two cases apart.
        """
        start = self._member.hub.revision + 1
        watches = self._watches.values()
        if ahead := [w for w in watches if w.request.start_revision > start and not w.is_future]:
            with suppress(RaftifyError):
                revision = await self._member.node.read(KeyValueStore.current_revision)
                for each in ahead:
                    each.is_future = each.request.start_revision > revision + 1

    async def _notify_progress(self) -> None:
        """Regularly send the hub's revision to each idle watch with `progress_notify`.

        A watch that starts at a later revision gets nothing, because its client would resume too
        early.
        """
        while True:
            await asyncio.sleep(_NOTIFY_INTERVAL)
            for watch_id in [i for i, w in self._watches.items() if w.request.progress_notify]:
                async with self._sending:
                    found = self._watches.get(watch_id)
                    revision = self._member.hub.revision
                    if (
                        found
                        and found.is_at(revision)
                        and found.request.start_revision <= revision + 1
                    ):
                        await self._send(watch_id, revision)


def _emptied(events: list[pb.Event]) -> Iterator[pb.Event]:
    """Yield the events, and then clear the list.

    The response copies the events, and can then wait long for the client. The list must not keep a
    second copy meanwhile.
    """
    yield from events
    events.clear()


def _selected(request: pb.WatchCreateRequest, events: Iterable[KeyEvent]) -> Iterator[pb.Event]:
    """Convert the events that pass the filters of `request` to protobuf messages."""
    # The number of a filter equals that of the type of event that it removes.
    omitted = set[int](request.filters)
    for current, previous in events:
        kind = pb.Event.PUT if current.version else pb.Event.DELETE
        if kind not in omitted:
            old = key_value(previous) if previous and request.prev_kv else None
            yield pb.Event(type=kind, kv=key_value(current), prev_kv=old)
