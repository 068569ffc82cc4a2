"""StateLock: the context manager of a lock. Each `with` block owns one lease.

A *block* is one execution of a `with` statement, and a *manager* is its `StateLock`. The manager
acquires a lease when the block begins, and releases it at the end. If the lease is lost, the block
is not interrupted. Its end raises LeaseLost, unless the block has raised another exception.

A background task (`lease.py`) renews a lease until its block ends, so that end must never be
missed or mistaken. There are two problems. Threads and tasks can share one manager, and Python does
not tell `__exit__` which block ends. The current thread is no answer, because a block can end in
another thread or task. Also, a signal can raise an exception in `__exit__` before its first line.
The lease would then be renewed forever.

One fact solves both problems: a `with` statement and an `ExitStack` look up `__exit__` directly
before they call `__enter__`, and keep the result until the block ends. So each lookup returns a new
function for a new `Block`. This function is the *owner* of the block, and the lease is renewed only
while the owner exists. `__aexit__` works in the same way. See decision 44.

Example: a thread runs `with lock:`. The lookup creates block 1 and its function. `__enter__` finds
block 1 in the thread-local `_LOOKUP`, and acquires a lease for it. At the end, the function
releases this lease. If a KeyboardInterrupt prevents the release, Python still frees the function.
The next renewal sees that the block has no owner, and lets the lease expire.

A *direct* call of `__enter__` has no such lookup. The manager itself then owns the block, and a
direct call of `__exit__` ends it.

Invariants:

- The end of a block releases only the lease of this block. A forked process releases no lease of
  its parent.
- A block that was entered directly is the only open block of its manager. Any other attempt to
  enter raises ConfigError.
- A thread or task that enters the same manager again inside its block, in the same context of
  `contextvars`, gets ConfigError. It would otherwise wait for itself.
- The same holds for another manager of the same lock, if it waits without a limit inside
  the `with` statement of the holder. A block of a generator or an `ExitStack` can be handed to
  another task, which ends it. So a wait for such a block only logs a warning.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast

from raftify.errors import ConfigError
from raftify_objects.errors import LeaseLost
from raftify_objects.locks.backend import LOGGER
from raftify_objects.locks.held import HeldLock
from raftify_objects.locks.lease import Lease
from raftify_objects.locks.waiting import LockRequest
from raftify_objects.state.state import S

F = TypeVar("F", bound=Callable[..., Any])


class Block:
    """One use of a `StateLock`.

    Attributes:
        owner: a weak reference to the object that can end the block: its `__exit__` function, or
            the manager after a direct call. None after the end of the block.
        runner: the `_Runner` that has entered the block. A nested block has the same one.
        lease: the lease, after it was acquired.
        pid: the process that has created the block.
        frame_id: the `id` of the frame with its `with` statement, or 0 without such a statement.
        enclosing_frames: the `frame_id` of the blocks whose statements enclose this one.
        lock_id: the backend and the name. They are equal for all managers of one lock.
    """

    def __init__(self) -> None:
        self.owner: Callable[[], object] | None = None
        self.runner: Any = None
        self.lease: Any = None
        self.pid = os.getpid()
        self.frame_id = 0
        self.enclosing_frames: set[int] = set()
        self.lock_id: object = None

    def has_owner(self) -> bool:
        """Return False if nothing in this process can end the block."""
        return (owner := self.owner) is not None and owner() is not None and self.pid == os.getpid()


class _Runner(weakref.ref[Any]):
    """Identifies a thread or a task within one context of `contextvars`, to detect nested blocks.

    This is a subclass because `weakref.ref` returns the same object for each reference to one
    thread. Each context needs a different object.
    """

    #: The blocks that it has entered. They can have ended.
    blocks: weakref.WeakSet[Block]


class _Lookup(threading.local):
    """Passes a new `Block` from the lookup of `__exit__` to the call of `__enter__` after it."""

    #: The block of the last lookup of `__exit__` in this thread, until `__enter__` takes it.
    block: Block | None = None
    #: The code object that has made this lookup, and the id of the context manager. The id is None
    #: for a lookup in the class, and for each lookup of an `ExitStack`.
    origin: tuple[object, int | None] = (None, None)


_LOOKUP: Final = _Lookup()
#: Since CPython 3.15, an `ExitStack` makes its lookup through these functions.
_STACK_HELPERS: Final = ("_descriptor_get", "_lookup_special")
#: The runner of the current context. The thread alone would not identify nested blocks, because a
#: thread of a pool runs the blocks of unrelated requests. Frameworks give each request a new
#: context.
_RUNNER: Final[ContextVar[_Runner | None]] = ContextVar("runner", default=None)


class _ExitMethod:
    """A descriptor that returns a new function, for a new `Block`, at each lookup of the method."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, instance: object, _kind: object = None) -> Callable[..., Any]:
        block = _LOOKUP.block = Block()
        frame = sys._getframe(1)
        manager_id = None if instance is None else id(instance)
        while frame.f_code.co_name in _STACK_HELPERS and frame.f_back is not None:
            frame = frame.f_back
            manager_id = None
        _LOOKUP.origin = frame.f_code, manager_id
        # The owner must be freed when the block ends. A traceback keeps the frames of the call,
        # with their arguments. The partial is in none of them; the object of a bound method would
        # be.
        function = partial(self._method, *(() if instance is None else [instance]), _block=block)
        block.owner = weakref.ref(function)
        return function


def exit_method(method: F) -> F:
    """Decorate `__exit__` or `__aexit__`, so that it receives its `Block` as `_block`.

    The method must pass `_block` to `StateLock._ending`.
    """
    return cast("F", _ExitMethod(method))


class StateLock(Generic[S]):
    """The result of `StateCaller.lock`.

    `raftify.blocking` calls the private methods to provide the same blocks to threads.
    """

    def __init__(self, request: LockRequest) -> None:
        self._request = request
        self._what = request.what
        #: The blocks that wait or run, by the id of their runner. Only the event loop changes it.
        self._blocks: dict[int, Block] = {}
        #: The last block that was entered by a direct call. It has no owner if it has ended.
        self._direct = Block()

    async def __aenter__(self) -> HeldLock[S]:
        return await self._enter(self._new_block(self, asyncio.current_task()))

    @exit_method
    async def __aexit__(self, *error: object, _block: Any = None) -> None:
        if block := self._ending(_block):
            self._release(block)
            await self._check_release(block.lease, has_failed=error[1] is not None)

    if not TYPE_CHECKING:  # a type checker must still report a plain `with`

        def __enter__(self):
            raise TypeError(
                f"{self._what} needs `async with`. In code without asyncio, create the client or "
                "the node with `raftify.blocking`"
            )

        def __exit__(self, *error):
            """`with` looks for this method before it calls `__enter__`."""

    def _new_block(self, entered: object, thread_or_task: object) -> Block:
        """Return the block that begins: the block of the last lookup, or one for a direct call.

        Only the `__enter__` or `__aenter__` of `entered` may call this, because it examines the
        frame of that method's caller. `entered` is this manager or its blocking form.
        """
        block, _LOOKUP.block = _LOOKUP.block, None
        # The lookup belongs to this call only if the same code has made it for the same object. For
        # example, `stack.push` also looks up `__exit__`, but for a block that has already begun.
        frame = sys._getframe(1)
        frame = frame.f_back or frame  # the first function of a greenlet has no caller
        code = frame.f_code
        is_paired = _LOOKUP.origin in ((code, None), (code, id(entered)))
        if block is None or not is_paired or not block.has_owner():
            block = Block()
            block.owner = weakref.ref(self)
        elif _LOOKUP.origin[1] is not None:
            block.frame_id = id(frame)  # the frame itself would keep the owner alive
        # A new task inherits the context of its creator, but needs a new runner.
        if (runner := _RUNNER.get()) is None or runner() is not thread_or_task:
            _RUNNER.set(runner := _Runner(thread_or_task))
            runner.blocks = weakref.WeakSet()
        if frames := {each.frame_id for each in runner.blocks if each.has_owner()}:
            block.enclosing_frames = frames & {id(each) for each, _ in walk_stack(frame)}
        runner.blocks.add(block)
        block.runner = runner
        return block

    async def _enter(self, block: Block) -> HeldLock[S]:
        """Check that `block` can begin, and acquire its lease."""
        if (outer := self._blocks.get(id(block.runner))) and outer.has_owner():
            raise ConfigError(
                f"{self._what} is not reentrant, and this thread or task has entered it: pass its "
                "`HeldLock` to inner functions, or create one object for each block"
            )
        is_direct = block.owner is not None and block.owner() is self
        if self._direct.has_owner() or (is_direct and self._open_blocks()):
            raise ConfigError(
                f"{self._what} is in use, and a direct call of `__exit__` cannot tell which block "
                "ends: use `with`, or create one object for each block"
            )
        block.lock_id = self._request.caller._lock_backend(), self._request.name
        if self._request.wait is None:
            self._check_own_holder(block)
        self._blocks[id(block.runner)] = block
        if is_direct:
            self._direct = block
        try:
            lease = block.lease = await self._request.acquire()
        except BaseException:
            self._release(block)
            raise
        lease.begin_block(block.has_owner)
        return HeldLock(self._request.caller, lease)

    def _check_own_holder(self, block: Block) -> None:
        """Raise ConfigError or warn if the runner of `block` has entered the holder of the lock."""
        for other in [*block.runner.blocks]:
            is_holder = other.has_owner() and other.lease and not other.lease.lost.is_set()
            if not is_holder or other.lock_id != block.lock_id:
                continue
            if other.frame_id in block.enclosing_frames:
                raise ConfigError(
                    f"{self._what} is not reentrant, and this thread or task holds it, so it would "
                    "wait forever: pass the target of the outer `with` to the inner function"
                )
            LOGGER.warning(
                "a thread or task waits for %s, but has entered it before. The lock is not "
                "reentrant, so this wait ends only if another one ends that block",
                self._what,
            )

    def _open_blocks(self) -> list[Block]:
        return [block for block in [*self._blocks.values()] if block.has_owner()]

    def _ending(self, block: Block) -> Block | None:
        """Return the block that ends, or None if this process holds no lease for it.

        `block` belongs to the lookup of the `__exit__` function that was called.
        """
        _LOOKUP.block = None
        # This lookup has no open block, so `__exit__` was called directly.
        if block.lease is None or block.owner is None:
            block = self._direct
            if not block.has_owner() and self._open_blocks():
                raise ConfigError(
                    f"a direct call of `__exit__` cannot tell which block ends: {self._what} is "
                    "released at the end of its `with` block"
                )
        return block if block.lease and block.owner and block.pid == os.getpid() else None

    def _release(self, block: Block) -> None:
        """End the block, and begin the release of its lease."""
        block.owner = None
        if self._blocks.get(id(block.runner)) is block:
            del self._blocks[id(block.runner)]
        if block.lease:
            block.lease.release()

    async def _check_release(self, lease: Lease, *, has_failed: bool) -> None:
        """Wait for the release that has begun, and raise LeaseLost if the lease was lost.

        With `has_failed`, the block has raised an exception, and this method does not replace it.
        """
        if lease.spare_seconds:
            # The lease was valid until the end of the block. So the lock was lost only if the
            # release finds no record. A failed or slow release is no loss, and continues in the
            # background.
            attempt = await lease.released(lease.spare_seconds)
            if not attempt.done() or attempt.cancelled() or attempt.exception() or attempt.result():
                return
        LOGGER.warning("lost the lease of %s", lease.with_failure(lease.what))
        if not has_failed:
            message = (
                f"the lease of {lease.what} ended before the block, so another client may have "
                "held the lock at the same time: check the result of the block. If this process or "
                "the cluster was slow, use a larger `ttl`"
            )
            raise LeaseLost(lease.with_failure(message))
