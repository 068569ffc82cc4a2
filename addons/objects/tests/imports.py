"""A class that reports the modules of its processes. It imports all names for writing a class."""

import sys

from raftify_objects import Context  # noqa: F401
from raftify_objects import Cron  # noqa: F401
from raftify_objects import EffectFailure  # noqa: F401
from raftify_objects import Index  # noqa: F401
from raftify_objects import LockHolder  # noqa: F401
from raftify_objects import Locks  # noqa: F401
from raftify_objects import Matches  # noqa: F401
from raftify_objects import Migration  # noqa: F401
from raftify_objects import NotUnique  # noqa: F401
from raftify_objects import Scheduled  # noqa: F401
from raftify_objects import State  # noqa: F401
from raftify_objects import StoredAs  # noqa: F401
from raftify_objects import Table  # noqa: F401
from raftify_objects import command  # noqa: F401
from raftify_objects import context  # noqa: F401
from raftify_objects import each  # noqa: F401
from raftify_objects import effect  # noqa: F401
from raftify_objects import index  # noqa: F401
from raftify_objects import query  # noqa: F401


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
