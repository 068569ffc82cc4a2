"""GrpcRouter: further gRPC methods on a node's client port, for an `Extension`.

A gRPC server cannot get new methods after its start, but a program adds its gRPC services to a node
that already runs. These methods also need the roles and limits of the node's own RPCs. So the
client port of a node with an `Extension` has a `GrpcRouter` from the start, which looks up each
call in a table. `serve` adds methods to it, and removes them. A second router, with a fixed table,
serves the health checks of each node.

For example, a client calls "/example.Shop/Call". The router checks that the caller may
read, and counts the call (`limits.py`). Call is a *short* method: it is unary, and does not wait
for other clients. So it first waits for a turn of its connection. Then the router reads the
request, and runs the `GrpcMethod`. The method calls `check_writer`, writes, and returns the encoded
response.

`serve` is a context manager. When its `async with` statement ends, the router refuses new calls of
its methods, gives their running short calls `Config.request_timeout` to finish, and then cancels
their calls. If the node stops earlier, all calls are cancelled at once. Refused and cancelled calls
get the status UNAVAILABLE, and so do calls before the first `serve`. While any `serve` runs, an
unknown method gets UNIMPLEMENTED. A cancelled write may still take effect.

Invariants:

- No method runs for a caller without the right to read, which the RPC Query requires. With TLS, a
  running call ends about a second after its caller has lost that right (`recheck.py`).
- The router does not know which methods write. Each method must call `check_writer` itself, and
  only that makes its call a write.
- If the caller loses its rights during a unary write, it gets OutcomeUnknown, because the write may
  have taken effect.
- An unexpected exception of a method is logged, and the caller gets only the status INTERNAL.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import grpc

from raftify.callers import Caller
from raftify.concurrency.event_loop import is_wall_clock_replaced
from raftify.config import Config
from raftify.errors import ConfigError, NodeStopped, OutcomeUnknown, RaftifyError
from raftify.errors.arguments import MAX_SECONDS
from raftify.errors.effects import interrupted_by
from raftify.grpc_fixes.handlers import with_workarounds
from raftify.transport.connection.rpc_errors import RpcContext, call_status
from raftify.transport.incoming.admission import read_single
from raftify.transport.incoming.limits import CallKind
from raftify.transport.interface import VerifiedCaller
from raftify.transport.protocol.rpcs import with_margin

#: Seconds in which a cancelled call can clean up, before it is cancelled again.
_CLEANUP_TIME: Final = 1.0
#: The number of calls that are cancelled in one iteration of the event loop. Cancelling thousands
#: at once would delay heartbeats.
CANCEL_STEP: Final = 50
#: The standard key for the details of an error in the trailing metadata.
_DETAILS_KEY: Final = "grpc-status-details-bin"
StatusCode = grpc.StatusCode


class StatusError(Exception):
    """Ends a call with this status and message.

    Args:
        details: an encoded `google.rpc.Status`. Clients accept only 8 KiB of metadata in total.
    """

    def __init__(self, code: StatusCode, message: str, details: bytes = b"") -> None:
        super().__init__(message)
        self.code = code
        self.details = details


class CallContext(Protocol):
    """The part of gRPC's context that a call needs."""

    def auth_context(self) -> Mapping[str, Iterable[bytes]]: ...
    def invocation_metadata(self) -> Any: ...
    def peer(self) -> str:
        """Return the other end of the connection, such as "ipv4:10.0.0.1:5000"."""

    async def read(self) -> object:
        """Return the next request. At the end, return a value that is not bytes."""

    async def write(self, message: bytes, /) -> None:
        """Send a response of a stream. Wait while the caller does not read."""


class GrpcCall:
    """The context that a method receives."""

    def __init__(self, context: RpcContext) -> None:
        self._context = context
        self.read = context.read
        self.write = context.write
        self.auth_context = context.auth_context
        self.invocation_metadata = context.invocation_metadata
        self.peer = context.peer
        #: True after the method has called `GrpcRouter.check_writer`.
        self.is_write = False
        #: True if `check_writer` has found a member certificate. Only the leader may accept such a
        #: write, because a follower may not know yet that the machine was removed.
        self.is_of_machine = False

    def timeout(self, default: float) -> float:
        """Return the seconds in which the caller can still get a response, or `default`.

        They end shortly before its deadline, so that it gets the error of the method.
        """
        # gRPC subtracts `time.time()` from the deadline, and a test can replace that function.
        if is_wall_clock_replaced():
            return default
        remaining: float | None = self._context.time_remaining()
        if remaining is None:
            return default
        return min(max(with_margin(remaining), 0.001), MAX_SECONDS)


class GrpcMethod(NamedTuple):
    """One gRPC method for `GrpcRouter.serve`.

    Attributes:
        serve: takes the call and the encoded request. It returns the encoded response, or None if
            it has written a stream.
        writes_stream: `serve` sends its responses with `GrpcCall.write`.
        is_short: the method is unary and does not wait for other clients. Its calls wait for a
            turn of their connection. The calls of other methods can be idle for any time, so they
            have separate places.
    """

    serve: Callable[[GrpcCall, bytes], Awaitable[bytes | None]]
    writes_stream: bool = False
    is_short: bool = False


def _not_started() -> NodeStopped:
    """Return the error for a call that had no effect, in the form that its client repeats."""
    return NodeStopped(
        "this node is starting or stopping, or its program lacks this service. "
        "The call had no effect: repeat it at another member"
    )


class _Servicer(Protocol):
    """The part of `RaftServicer` that a router needs."""

    def check_writer(self, context: CallContext) -> VerifiedCaller: ...
    async def take_turn(self, context: CallContext) -> None: ...
    async def send_accepted(self, context: RpcContext) -> None: ...


class GrpcRouter(grpc.GenericRpcHandler):
    """Runs methods by their path. A caller needs the roles of Query.

    A method must limit the requests that it decodes, and call `check_writer` before each write.
    Without methods the status is UNAVAILABLE, so that clients retry while a node starts or stops.
    A router that is created with `methods` leaves all other paths to the next router.
    """

    def __init__(
        self,
        servicer: _Servicer,
        admit: Callable[[CallContext, CallKind], AbstractContextManager[None]],
        config: Config,
        logger: logging.Logger,
        methods: Mapping[str, GrpcMethod] | None = None,
    ) -> None:
        self.config = config
        self._servicer = servicer
        self._admit = admit
        self._logger = logger
        self._methods: Mapping[str, GrpcMethod] = methods or {}
        self._fixed_paths = frozenset(self._methods)
        #: The paths of the running calls, by their task.
        self._calls: dict[asyncio.Task[object], str] = {}
        #: The running unary calls whose method was started, by their task.
        self._unary_calls: dict[asyncio.Task[object], GrpcCall] = {}
        #: The running calls whose method was removed. `_idle` is set when the last one has ended.
        self._ending: set[asyncio.Task[object]] = set()
        self._idle = asyncio.Event()
        #: The paths of the methods for whose short calls `serve` waits at its end.
        self._draining: set[str] = set()

    def check_writer(self, call: GrpcCall) -> Caller:
        """Return the caller of a request. Raise PermissionDenied unless it may propose."""
        verified = self._servicer.check_writer(call)
        call.is_write = True
        call.is_of_machine = bool(verified.machine_name)
        return verified.for_service()

    @asynccontextmanager
    async def serve(self, methods: Mapping[str, GrpcMethod]) -> AsyncIterator[None]:
        """Serve `methods` while the `async with` statement runs.

        At its end, new calls are refused before they have an effect. Running short calls get
        `Config.request_timeout` to finish. Then all calls are cancelled. Several statements can run
        at the same time, and the end of one has no effect on the methods of the others.

        Args:
            methods: by "/package.Service/Method".

        Raises:
            ConfigError: the node has one of the methods already.
        """
        paths = {*methods}
        if taken := paths.intersection(self._methods):
            raise ConfigError(f"this node serves {min(taken)} already: add it only once")
        self._methods = {**self._methods, **methods}
        try:
            yield
        finally:
            try:
                self._draining |= paths
                if short := [
                    task for task in self._calls_of(paths) if self._is_short(self._calls[task])
                ]:
                    await asyncio.wait(short, timeout=self.config.request_timeout)
            finally:
                self._draining -= paths
                await self._remove(paths)

    async def close(self) -> None:
        """End all calls with UNAVAILABLE, and the running writes with OutcomeUnknown."""
        await self._remove({*self._methods})

    def _calls_of(self, paths: set[str]) -> list[asyncio.Task[object]]:
        """Return the calls of these methods. A call without a method ends with the last method."""
        if paths.issuperset(self._methods):
            return [*self._calls]
        return [task for task, path in self._calls.items() if path in paths]

    async def _remove(self, paths: set[str]) -> None:
        """Remove these methods, and end their calls as `close` does."""
        self._ending.update(self._calls_of(paths))
        self._methods = {path: each for path, each in self._methods.items() if path not in paths}
        while self._ending:
            self._idle.clear()
            for number, task in enumerate([*self._ending], 1):
                if task in self._ending:
                    task.cancel()
                if not number % CANCEL_STEP:
                    await asyncio.sleep(0)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._idle.wait(), _CLEANUP_TIME)

    @contextmanager
    def _admitted(self, context: CallContext, path: str) -> Iterator[None]:
        """Check the caller, and count the call of the current task during the block.

        Raises:
            RaftifyError: the call is refused or interrupted, or the block has raised this error.
            StatusError: the block has raised this error, or an unexpected exception.
        """
        task = asyncio.current_task()
        assert task is not None
        kind: CallKind = "payload" if self._is_short(path) else "stream"
        is_interrupted_write = False
        try:
            with self._admit(context, kind):
                self._calls[task] = path
                if path in self._draining or self._draining.issuperset(self._methods):
                    raise _not_started()  # noqa: TRY301
                try:
                    yield
                except asyncio.CancelledError:
                    unary = self._unary_calls.get(task)
                    is_interrupted_write = unary is not None and unary.is_write
                    raise
        except asyncio.CancelledError:
            if task not in self._ending:
                raise
            task.uncancel()  # `_remove` has cancelled the call
            stop = NodeStopped("this node is stopping")
            raise (interrupted_by(stop) if is_interrupted_write else stop) from None
        except (RaftifyError, StatusError) as error:
            if is_interrupted_write:
                # `_admit` has replaced the cancellation with the reason for which it refuses the
                # caller. The status of a refusal would promise that the call had no effect.
                raise OutcomeUnknown(f"the write may take effect, but {error}") from None
            raise
        except grpc.aio.InternalError as error:
            raise asyncio.CancelledError from error  # the caller has disconnected
        except Exception:
            self._logger.exception("answering a call failed")
            message = "internal error; see the log of this node"
            raise StatusError(StatusCode.INTERNAL, message) from None
        finally:
            self._calls.pop(task, None)
            self._unary_calls.pop(task, None)
            self._ending.discard(task)
            if not self._ending:
                self._idle.set()

    async def _call(self, path: str, context: RpcContext) -> bytes | None:
        """Run a method inside `_admitted`. Return its response, or None after a stream."""
        method = self._methods.get(path)
        task = asyncio.current_task()
        assert task is not None
        if task in self._ending:  # `_remove` has not cancelled this call yet
            raise _not_started()
        if method is None:
            raise StatusError(StatusCode.UNIMPLEMENTED, f"raftify does not support {path!r:.200}")
        if method.is_short:
            await self._servicer.take_turn(context)
        call = GrpcCall(context)
        request = await read_single(context.read)
        if not method.writes_stream:
            self._unary_calls[task] = call
        return await method.serve(call, request)

    def _is_short(self, path: str) -> bool:
        """Return True for a short method, and for an unknown one, whose call fails at once."""
        method = self._methods.get(path)
        return method is None or method.is_short

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler for a new call, or None to leave it to others. gRPC calls this."""
        method = self._methods.get(details.method)
        if self._fixed_paths:
            if details.method not in self._fixed_paths:
                return None
        elif method is None and details.method.startswith(("/raftify.RaftService/", "/grpc.")):
            return None  # clients of these gRPC services detect features by UNIMPLEMENTED
        is_stream = method is None or method.writes_stream
        serve = with_workarounds(partial(self._serve_grpc, details.method, is_stream=is_stream))
        if is_stream:
            return grpc.stream_stream_rpc_method_handler(serve)
        return grpc.stream_unary_rpc_method_handler(serve)

    async def _serve_grpc(
        self, path: str, _requests: object, context: RpcContext, *, is_stream: bool
    ) -> bytes | None:
        try:
            with self._admitted(context, path):
                if is_stream:
                    await self._servicer.send_accepted(context)
                response = await self._call(path, context)
                if is_stream and response is not None:  # the method was added during the call
                    await context.write(response)
                return response
        except RaftifyError as error:
            status = call_status(error)
        except StatusError as error:
            status = (
                error.code,
                str(error),
                ((_DETAILS_KEY, error.details),) if error.details else (),
            )
        return await context.abort(*status)
