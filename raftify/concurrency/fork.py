"""Makes objects raise an error in a forked process, because their threads are not copied to it.

Example: a web server starts a node and then forks its workers. A worker has a copy of the node, but
not its threads, so a call of the node would wait forever.

`forbid_after_fork` registers an object with an error. After each fork, a handler in the child
replaces the class of the object by a subclass that raises this error at each access to an
attribute. So the methods need no check, and the parent process is not affected. The child never
frees these objects, because freeing one could wait for a thread, too.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final, NoReturn
from weakref import WeakKeyDictionary

#: The second half of the message of such an error: the cause and the remedy.
FORK_HINT: Final = (
    "this process was forked from the one that uses it, and has none of its threads. Start child "
    "processes with the method `spawn` of multiprocessing. In a server that forks its workers, "
    "run the node separately, for example with `raftify-cli serve`, and use a client in the "
    "workers. Make calls before the fork only in the `with` block of a separate client"
)

#: By object: the exception that each use of it raises in a forked process.
_errors: Final[WeakKeyDictionary[object, Exception]] = WeakKeyDictionary()


def forbid_after_fork(item: object, error: Exception) -> None:
    """Let each use of `item` raise `error` in all processes that are forked from this one."""
    _errors[item] = error


def _replace_classes() -> None:
    """Make the registered objects unusable. Runs in the child, directly after a fork."""
    for item, error in _errors.items():
        item.__class__ = _unusable(type(item), error)
        # Never free it: a store on RocksDB would wait for its threads, and prevent the exit.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(item))


def _unusable(kind: type, error: Exception) -> type:
    """Return a subclass of `kind` whose instances raise `error` when they are used."""

    def fail(_self: object, _name: str) -> NoReturn:
        raise error.with_traceback(None)

    unusable: type = type(kind)(kind.__name__, (kind,), {"__getattribute__": fail})
    return unusable


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_replace_classes)
