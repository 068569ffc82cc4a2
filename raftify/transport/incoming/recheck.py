"""CallRechecker: ends running calls whose caller has lost its rights, also idle calls.

A node checks a caller at the start of a call, but a stream can stay open for days. Meanwhile, an
administrator can revoke the certificate or block the machine. So the check is repeated each second.
A timer and a check for each of 10,000 idle streams would use a large part of a core. Therefore
calls with equal credentials form a group, and one check decides for the whole group.

`RaftServicer` (`server.py`) supplies the check, and uses the rechecker only with TLS. It runs the
streams and all calls of a `GrpcRouter` inside `until_refused`, but not the unary RPCs of
raft_service.proto. The check fails for a revoked certificate, and for a blocked machine that is not
in this node's membership. For a call of a router, it also fails if the caller may no longer read.

For example, 500 streams have one certificate, and that certificate is revoked. The next check of
one of them fails. The rechecker cancels the tasks of all 500, in steps of 50 for each iteration of
the event loop. In each task, `until_refused` replaces the cancellation with the check's error.

Invariants:

- The calls of a group have the same certificate, the same raftify metadata and the same `Rpc`.
- A call that ends before the next check costs no check, and its credentials are never read.
- The timer runs only while there are calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from raftify.errors import RaftifyError
from raftify.transport.incoming.services import CANCEL_STEP, CallContext
from raftify.transport.protocol.rpcs import Rpc

#: Seconds between two checks.
_INTERVAL: Final = 1.0


@dataclass(slots=True, eq=False)
class _Call:
    """A running call inside `until_refused`."""

    task: asyncio.Task[object]
    context: CallContext
    #: The RPC whose roles the caller must keep. None: only its certificate is checked.
    rpc: Rpc[Any, Any] | None
    #: Its key in `CallRechecker._groups`.
    group: Hashable = None
    #: The reason why the rechecker has cancelled `task`. The call is then in no group.
    error: RaftifyError | None = None

    def credentials(self) -> Hashable:
        """Return all data of the call on which its rights depend."""
        auth, metadata = self.context.auth_context(), self.context.invocation_metadata() or ()
        return (
            self.rpc and self.rpc.name,
            tuple(auth.get("x509_pem_cert", ())),
            tuple((key, value) for key, value in metadata if key.startswith("raftify-")),
        )


class CallRechecker:
    """Runs `check` each second for one call of each group. `check` refuses with a RaftifyError."""

    def __init__(self, check: Callable[[CallContext, Rpc[Any, Any] | None], None]) -> None:
        self._check = check
        #: The calls by their credentials. New calls have the key None until the next check, because
        #: most of them end before it.
        self._groups: dict[Hashable, dict[_Call, None]] = {}
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def until_refused(self, context: CallContext, rpc: Rpc[Any, Any] | None) -> Iterator[None]:
        """Cancel the body of the `with` statement when `check` fails; raise the check's error."""
        task = asyncio.current_task()
        assert task is not None
        self._groups.setdefault(None, {})[call := _Call(task, context, rpc)] = None
        if self._timer is None:
            self._timer = task.get_loop().call_later(_INTERVAL, self._check_all)
        try:
            yield
        except asyncio.CancelledError:
            # A cancellation from other code remains a cancellation.
            if call.error is None or task.uncancel():
                raise
            # Each call raises a copy, because one shared exception would collect all tracebacks.
            raise type(call.error)(*call.error.args) from None
        finally:
            if call.error is None:
                self._remove(call)
            if not self._groups and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _remove(self, call: _Call) -> None:
        del self._groups[call.group][call]
        if not self._groups[call.group]:
            del self._groups[call.group]

    def _check_all(self) -> None:
        """Move the new calls into their groups, and check the first call of each group."""
        self._timer = asyncio.get_running_loop().call_later(_INTERVAL, self._check_all)
        for call in [*self._groups.get(None, ())]:
            credentials = call.credentials()
            self._remove(call)
            group = self._groups.setdefault(credentials, {})
            # The calls of a group share one copy of the certificate.
            call.group = next(iter(group)).group if group else credentials
            group[call] = None
        for group in [*self._groups.values()]:
            first = next(iter(group))
            try:
                self._check(first.context, first.rpc)
            except RaftifyError as error:
                self._refuse(group, error.with_traceback(None))

    def _refuse(self, group: dict[_Call, None], error: RaftifyError) -> None:
        """Cancel the calls of `group`, `CANCEL_STEP` in each iteration of the event loop."""
        for call in [*islice(group, CANCEL_STEP)]:
            self._remove(call)
            call.error = error
            call.task.cancel()
        if group:
            asyncio.get_running_loop().call_soon(self._refuse, group, error)
