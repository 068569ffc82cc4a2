"""The records of one installation, on which a test installs releases without a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from raftify import State
from raftify.objects.leader.shapes import ShapeView
from raftify.objects.state.context import Context
from raftify.objects.state.definition import definition_of
from raftify.objects.state.transaction import StateTransaction, run_function
from raftify.objects.store.memory import MemoryRecords
from raftify.objects.store.records import END, SHAPE, Changes
from raftify.objects.upgrades.passes import Limits
from raftify.objects.upgrades.steps import Step, Upgrade

R = TypeVar("R")

CONTEXT = Context(1, 1_800_000_000.0, 0.0)


class Site:
    """A store whose first release is `kind`. A step of an upgrade visits `step_records` records."""

    def __init__(self, kind: type[State], step_records: int = 2) -> None:
        self.kind = kind
        self.store = MemoryRecords()
        self.limits = Limits(records=step_records)
        self.install(kind)

    def records(self) -> dict[bytes, bytes]:
        return dict(self.store.reader().scan(b"", END))

    def copy(self) -> Site:
        """Return a site that was restored from a backup of this moment."""
        site = Site(self.kind, self.limits.records)
        site.store = MemoryRecords()
        site.store.write(Changes({**self.records()}))
        return site

    def steps(self, kind: type[State], attempt: str = "") -> Iterator[Step]:
        """Yield each step towards `kind`, after it was stored."""
        upgrade = Upgrade(definition_of(kind), lambda: 0.0, self.limits)
        while step := upgrade.next_step(self.store.reader(), CONTEXT, attempt):
            self.store.write(step.changes)
            yield step
        self.kind = kind

    def install(self, kind: type[State], attempt: str = "") -> list[Step]:
        return [*self.steps(kind, attempt)]

    def edit(self, change: Callable[[Any], object]) -> None:
        """Run `change` like a command of the installed release."""
        definition = definition_of(self.kind)
        transaction = StateTransaction(definition, self.store.reader(), CONTEXT, is_read=False)

        def work() -> Changes | None:
            change(transaction.state)
            return transaction.changes()

        self.store.write(transaction.run(work) or Changes())

    def read(self, function: Callable[[Any], R], kind: type[State] | None = None) -> R:
        """Read like a member with the release `kind`. The default is the installed one."""
        definition = definition_of(kind or self.kind)
        reader = self.store.reader()
        view = ShapeView(definition).readable(reader, reader.get(SHAPE))
        return run_function(definition, view, function, CONTEXT)
