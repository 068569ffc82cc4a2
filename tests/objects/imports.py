"""A class that reports the modules of its processes. It imports all names for writing a class."""

import sys

from raftify import (  # noqa: F401
    Context,
    Cron,
    EffectFailure,
    Index,
    LockHolder,
    Locks,
    Matches,
    Migration,
    NotUnique,
    Scheduled,
    State,
    StoredAs,
    Table,
    command,
    context,
    each,
    effect,
    index,
    query,
)


@effect
def list_modules() -> list[str]:
    return [*sys.modules]


class Imports(Locks):
    modules: Table[str, bool]

    @command
    def start(self) -> list[str]:
        context().schedule(None, list_modules).then(Imports.store)
        return [*sys.modules]

    @command(internal=True)
    def store(self, modules: list[str]) -> None:
        self.modules.update(dict.fromkeys(modules, True))

    @query
    def of_effects(self) -> list[str]:
        return [*self.modules]

    @query
    def of_queries(self) -> list[str]:
        return [*sys.modules]
