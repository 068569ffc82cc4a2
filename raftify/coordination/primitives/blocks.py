"""LeaseManager: the context manager of locks and jobs. Each `with` block owns one lease.

Python does not tell `__exit__` which block ends, and a block can end in another thread or task. A
signal can also raise an exception in `__exit__` before its first line. One fact solves both
problems: a `with` statement and an `ExitStack` look up `__exit__` directly before they call
`__enter__`, and keep the result until the block ends. So each lookup returns a new function for a
new `Block`, and the lease is renewed only while this function exists. See decision 44.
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
from typing import Any, Final, Generic, TypeVar, cast

from raftify.coordination.primitives.leases import Lease
from raftify.coordination.store.state import BlockEnd
from raftify.errors import ConfigError

F = TypeVar("F", bound=Callable[..., Any])
L = TypeVar("L", bound=Lease)


class Block:
    """One use of a `LeaseManager`.

    Attributes:
        owner: a weak reference to the object that can end the block.
        runner: the same object for a block inside this one.
    """

    def __init__(self) -> None:
        self.owner: Callable[[], object] | None = None
        self.runner: object = None
        self.lease: Any = None
        self.pid = os.getpid()

    def has_owner(self) -> bool:
        """Return False if nothing in this process can end the block."""
        return (owner := self.owner) is not None and owner() is not None and self.pid == os.getpid()


class _Runner(weakref.ref[Any]):
    """A thread or a task in one context. Unlike plain weak references, two are never shared."""


class _Lookup(threading.local):
    #: That of the last lookup of `__exit__` in this thread.
    block: Block | None = None
    #: The code that has made this lookup, and the id of the object; None for a lookup in the class.
    origin: tuple[object, int | None] = (None, None)


_LOOKUP: Final = _Lookup()
#: A thread of a pool runs unrelated blocks, but frameworks give each request a new context.
_RUNNER: Final[ContextVar[_Runner | None]] = ContextVar("runner", default=None)


class _ExitMethod:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, instance: object, _kind: object = None) -> Callable[..., Any]:
        block = _LOOKUP.block = Block()
        _LOOKUP.origin = sys._getframe(1).f_code, None if instance is None else id(instance)
        # Unlike a bound method's object, a partial is in no frame that a traceback keeps.
        function = partial(self._method, *(() if instance is None else [instance]), _block=block)
        block.owner = weakref.ref(function)
        return function


def exit_method(method: F) -> F:
    """Decorate `__exit__` or `__aexit__`. It receives the argument `_block` for `_ending`."""
    return cast("F", _ExitMethod(method))


class LeaseManager(Generic[L]):
    """Its subclasses acquire a lease, and report the result of its release."""

    def __init__(self, what: str) -> None:
        self._what = what
        #: The blocks that wait or run, by the id of their runner. Only the event loop changes it.
        self._blocks: dict[int, Block] = {}
        #: The last block whose caller has not looked up `__exit__`. This object is its owner.
        self._direct = Block()

    async def _acquire(self) -> L:
        """Return a lease. After an exception, no lease is renewed."""
        raise NotImplementedError

    async def _check_release(self, lease: L, *, has_failed: bool) -> None:
        """Wait for the release. Raise its problem, unless the block has its own exception."""
        raise NotImplementedError

    async def __aenter__(self) -> L:
        return await self._enter(self._new_block(self, asyncio.current_task()))

    @exit_method
    async def __aexit__(self, *error: object, _block: Any = None) -> None:
        if block := self._ending(_block):
            self._release(block, outcome_of(error[1]))
            await self._check_release(block.lease, has_failed=error[1] is not None)

    def _new_block(self, entered: object, thread_or_task: object) -> Block:
        """Return the block that begins. Only the enter method of `entered` may call it."""
        block, _LOOKUP.block = _LOOKUP.block, None
        # `stack.push` also keeps the result of a lookup, but for a block that has already begun.
        code = sys._getframe(2).f_code
        is_paired = _LOOKUP.origin in ((code, None), (code, id(entered)))
        if block is None or not is_paired or not block.has_owner():
            block = Block()
            block.owner = weakref.ref(self)
        if (runner := _RUNNER.get()) is None or runner() is not thread_or_task:
            _RUNNER.set(runner := _Runner(thread_or_task))
        block.runner = runner
        return block

    async def _enter(self, block: Block) -> L:
        if (outer := self._blocks.get(id(block.runner))) and outer.has_owner():
            raise ConfigError(
                f"{self._what} is not reentrant, and this thread or task has entered it: pass its "
                "lease to inner functions, or create one object for each block"
            )
        is_direct = block.owner is not None and block.owner() is self
        if self._direct.has_owner() or (is_direct and self._open_blocks()):
            raise ConfigError(
                f"{self._what} is in use, and a direct call of `__exit__` cannot tell which block "
                "ends: use `with`, or create one object for each block"
            )
        self._blocks[id(block.runner)] = block
        if is_direct:
            self._direct = block
        try:
            lease = block.lease = await self._acquire()
        except BaseException:
            self._release(block, "unused")
            raise
        lease._begin_block(block.has_owner)
        return lease

    def _open_blocks(self) -> list[Block]:
        return [block for block in [*self._blocks.values()] if block.has_owner()]

    def _ending(self, block: Block) -> Block | None:
        """Return the block that ends, or None if this process holds no lease for it."""
        _LOOKUP.block = None
        if block.lease is None or block.owner is None:  # a direct call
            block = self._direct
            if not block.has_owner() and self._open_blocks():
                raise ConfigError(
                    f"a direct call of `__exit__` cannot tell which block ends: {self._what} is "
                    "released at the end of its `with` block"
                )
        return block if block.lease and block.owner and block.pid == os.getpid() else None

    def _release(self, block: Block, outcome: BlockEnd) -> None:
        """End the block, and begin the release of its lease."""
        block.owner = None
        if self._blocks.get(id(block.runner)) is block:
            del self._blocks[id(block.runner)]
        if block.lease:
            block.lease._release(outcome)


def outcome_of(error: object) -> BlockEnd:
    """Return how a block with this exception has ended."""
    # A generator around the block is also closed after an error of its caller.
    if isinstance(error, Exception | GeneratorExit):
        return "failed"
    return "done" if error is None else "stopped"
