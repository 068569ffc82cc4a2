"""RawNodeView: the members of `RawNode` that any task may use, because they change nothing.

The core must not change between the creation of a Ready and its processing; see `loop_queue.py`.
So `NodeContext` has only this view, and mypy refuses a call such as `context.raw.campaign()`. The
parts in `loop/` get the real object. Other parts queue a function, which receives it:

    context.queue.put_call(lambda raw: raw.campaign())

Such a function must not keep its argument, because mypy cannot find a later use in another task.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from raftify.core.status import ProgressStatus, Status
from raftify.core.types import Role


class RawNodeView(Protocol):
    """The reading members of `RawNode`, which describes them."""

    @property
    def role(self) -> Role: ...

    @property
    def term(self) -> int: ...

    @property
    def vote(self) -> int: ...

    @property
    def leader_id(self) -> int: ...

    @property
    def lead_transferee(self) -> int | None: ...

    @property
    def committed(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    @property
    def last_term(self) -> int: ...

    @property
    def uncommitted_size(self) -> int: ...

    @property
    def promotable(self) -> bool: ...

    @property
    def is_leader_silent(self) -> bool: ...

    def match_term(self, index: int, term: int) -> bool: ...

    def is_member(self, node_id: int) -> bool: ...

    def has_quorum(self, node_ids: Collection[int]) -> bool: ...

    def progress(self, node_id: int) -> ProgressStatus | None: ...

    def status(self) -> Status: ...
