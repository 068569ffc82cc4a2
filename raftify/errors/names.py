"""The exception classes that keep their type on the way to another process."""

from __future__ import annotations

from typing import Final

from raftify import errors

#: The classes by their names. Another subclass is sent as its nearest base class in this table,
#: because the receiver may not have it.
ERROR_CLASSES: Final[dict[str, type[errors.RaftifyError]]] = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, errors.RaftifyError)
}
