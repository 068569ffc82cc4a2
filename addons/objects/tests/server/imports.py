"""A class that reports the modules of its processes. It imports all names for writing a class."""

import sys

from raftify_objects import (
    Context,  # noqa: F401
    Cron,  # noqa: F401
    EffectFailure,  # noqa: F401
    Index,  # noqa: F401
    LockHolder,  # noqa: F401
    Locks,
    Matches,  # noqa: F401
    Migration,  # noqa: F401
    NotUnique,  # noqa: F401
    Scheduled,  # noqa: F401
    State,  # noqa: F401
    StoredAs,  # noqa: F401
    Table,
    command,
    context,
    each,  # noqa: F401
    effect,
    index,  # noqa: F401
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
