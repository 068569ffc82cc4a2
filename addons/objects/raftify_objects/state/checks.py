"""Finds code that works on plain objects, but would give another answer on stored records.

Each record is decoded for one transaction, and only the changes of a command are encoded and
stored. So the transaction fails in these cases:

- **A query changes the state.** A read stores nothing, so two callers of a query with
  `self.next_id += 1` would get the same id. A command that calls this query would store the change.
  An assignment or a deletion fails at once. A change in place is found afterwards (`ReadRecords`,
  `QueryInCommand`).
- **Two records of a command share a mutable object.** After `self.audit[n] = Audit(order)`, a
  change of the order would reach the audit row, too, but only until the end of this command
  (`describe_shared`).
- **A command breaks a limit**, such as `Field(ge=0)`. The class promises the limit to each reader
  of the record (`describe_violation`).
- **A command changes a class attribute**, such as a `ClassVar` list. Only the process that runs
  the command would have the change. Only the test tools look for this, because it costs time for
  each attribute (`ClassAttributes`).
- **A command has an external effect**: it uses the network, starts a program or changes a file. A
  failover, or the time limit of another command in its batch, would repeat that. Only the test
  tools look for this (`refusing_io`). They need an audit hook, which a process can never remove,
  and which slows other code down. So a node installs none.

Invariants:

- Only the state at the end of a command counts. So a command can move an object to another place.
- A check looks only at the records that the transaction has used or deleted.
"""

from __future__ import annotations

import dataclasses
import functools
import operator
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from types import FrameType, NoneType
from typing import Any, Final, NamedTuple, NoReturn

from raftify_objects.shapes.shape import Field
from raftify_objects.values.limits import LimitedRecord, new_violation

#: The classes of these packages are bases of the user's classes. Their attributes are not compared.
_LIBRARIES: Final = ("abc", "builtins", "pydantic", "typing")

#: The audit events of Python that have an external effect, each with its description. A call such
#: as `socket.send` has no event, so the clients for HTTP and mail are listed, too.
_IO_EVENTS: Final = {
    **dict.fromkeys(
        ("socket.connect", "socket.sendto", "socket.sendmsg", "http.client.send", "smtplib.send"),
        "uses the network",
    ),
    **dict.fromkeys(
        ("subprocess.Popen", "os.system", "os.exec", "os.fork", "os.posix_spawn", "os.spawn"),
        "starts a process",
    ),
    **dict.fromkeys(
        ("open", "os.remove", "os.rename", "os.mkdir", "os.rmdir", "os.truncate", "os.symlink"),
        "changes a file",
    ),
}
#: The I/O of these packages can be repeated without harm: logs, metrics, imports, temporary files,
#: facts about the machine, debuggers, and finalizers.
_HARMLESS_PACKAGES: Final = frozenset({
    "logging", "loguru", "structlog", "sentry_sdk", "opentelemetry", "importlib", "tempfile",
    "platform", "uuid", "bdb", "pdb", "ipdb", "pudb", "debugpy", "pydevd", "_pydevd_bundle",
    "_pydev_bundle", "_pydevd_sys_monitoring", "coverage",
    "statsd", "datadog", "prometheus_client", "weakref",
})  # fmt: skip


class _Guard(threading.local):
    #: Fails the command that runs on this thread. It is set only in `refusing_io`.
    fail: Callable[[str], NoReturn] | None = None


_GUARD: Final = _Guard()
#: `ReadRecords` keeps at least this number of records before it looks for unused ones.
_FEW_RECORDS: Final = 16
_WITHOUT_PARTS: Final = frozenset({str, bytes, int, float, bool, NoneType})


class Record(NamedTuple):
    """A plain field or a record of a table, at the end of a transaction.

    Attributes:
        key: the stored key.
        value: the current object. It has a meaning only if the record `exists`.
        old: the bytes before the command, or None if there was no record.
    """

    field: Field
    key: bytes
    value: Any
    old: bytes | None
    exists: bool = True


class ReadRecords:
    """Finds a record that a read has changed in place, by encoding it again.

    A read can scan more records than fit into the memory. So a record is checked and forgotten as
    soon as the user's code no longer refers to it. `refuse` gets the place of a changed record.
    """

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._refuse = refuse
        #: The value comes first, for `is_held`. Then the field, the key and the stored bytes.
        self._records: list[tuple[Any, Field, bytes, bytes]] = []
        self._limit = _FEW_RECORDS

    def add(self, field: Field, key: bytes, value: object, data: bytes) -> None:
        """Remember `value`, which was just decoded from `data`, unless all its parts are frozen."""
        if not field.codec.parts.can_change(value):
            return
        if len(self._records) >= self._limit:
            self._forget_unused()
        self._records.append((value, field, key, data))

    def check(self) -> None:
        for record in self._records:
            self._check(*record)

    def _forget_unused(self) -> None:
        held = []
        for record in self._records:
            if record[1].codec.parts.is_held(record):
                held.append(record)
            else:
                self._check(*record)
        self._records = held
        self._limit = max(_FEW_RECORDS, 2 * len(held))

    def _check(self, value: object, field: Field, key: bytes, data: bytes) -> None:
        if field.codec.was_changed(value, data):
            self._refuse(field.place(key))


class QueryInCommand:
    """Like `ReadRecords`, while a command calls a query with `arguments`.

    It compares objects instead of bytes. The command can have changed a record before, and that
    record need not match its hint yet.
    """

    def __init__(self, refuse: Callable[[str], NoReturn], arguments: object) -> None:
        self._refuse = refuse
        self._arguments = arguments
        self._arguments_before = Content(arguments)
        #: The field, the value and its first content, by the stored key.
        self._records: dict[bytes, tuple[Field, object, Content]] = {}

    def add(self, field: Field, key: bytes, value: object, _data: bytes) -> None:
        if key not in self._records:
            self._records[key] = (field, value, Content(value))

    def check(self) -> None:
        for key, (field, value, before) in self._records.items():
            if not before.is_same(Content(value)):
                self._refuse(field.place(key))
        if not self._arguments_before.is_same(Content(self._arguments)):
            self._refuse("an argument, which can be a record")


def describe_shared(records: Iterable[Record]) -> str | None:
    """Return the error text if two of `records` share a mutable object, or None.

    Unchanged records count, too. So the error also comes in a test in which both lists are empty.
    """
    owners: dict[int, Record] = {}
    for record in records:
        for part in record.field.codec.parts.find(record.value):
            first = owners.setdefault(id(part), record)
            if first is not record:
                return (
                    f"the same {type(part).__name__} is in {_place_of(part, first)} and in "
                    f"{_place_of(part, record)}, so a change of one record can reach the other. "
                    "Store `copy.deepcopy(...)` or `.model_copy(deep=True)` in one place, or store "
                    "the object once and refer to it by its key"
                )
    return None


def _place_of(part: object, record: Record) -> str:
    return record.field.place(record.key) + record.field.codec.parts.path_to(part, record.value)


def describe_violation(records: Iterable[Record]) -> str | None:
    """Return the error text if a command has broken a limit in `records`, or None."""
    violation = new_violation(
        LimitedRecord(
            field.place(key),
            field.codec.limited_form,
            old=[] if old is None else [field.codec.decode(old)],
            new=[value] if exists else [],
        )
        for field, key, value, old, exists in records
        if field.codec.limited_form is not None
    )
    if violation is None:
        return None
    return (
        f"{violation}. Check the value in the command, and raise an exception from its `raises`. "
        "If the value is right, change the limit. The limit also applies to the result of a "
        "validator, so check a limit for its input in the validator"
    )


class ClassAttributes:
    """Remembers the attributes of `classes` and of their bases, to find a later change.

    It looks into built-in containers, dataclasses and pydantic models. Other objects, such as a
    logger, a lock or a mock, change in normal use, so only their identity counts.
    """

    def __init__(self, classes: Iterable[type]) -> None:
        bases = (base for kind in classes for base in kind.__mro__)
        self._classes = [
            base
            for base in dict.fromkeys(bases)
            if base.__module__.partition(".")[0] not in _LIBRARIES
        ]
        self._before = self._contents()

    def describe_change(self) -> str | None:
        """Return the error text if an attribute has changed since the constructor, or None."""
        after = self._contents()
        for owner, name in self._before | after:
            old = self._before.get((owner, name))
            new = after.get((owner, name))
            if old is None or new is None or not old.is_same(new):
                return (
                    f"it changes the class attribute {owner.__name__}.{name}, which is not "
                    "replicated: only the process that runs the command would have the change. "
                    "Make it a field, or change a copy. For a cache, use `functools.cache`"
                )
        return None

    def _contents(self) -> dict[tuple[type, str], Content]:
        return {
            (owner, name): Content(value)
            for owner in self._classes
            for name, value in [*vars(owner).items()]
            if not name.startswith(("__", "_raftify", "_abc_"))
        }


class Content:
    """All objects in a value at one moment. The value can have any type, and can contain itself."""

    def __init__(self, value: object) -> None:
        self._objects: list[Any] = [value]
        #: What the identity of the objects does not show: sizes, bytes, and the value of a counter.
        self._details: list[object] = []
        seen = set[int]()
        pending = [value]
        for item in pending:  # the list grows in this loop
            if id(item) not in seen:
                seen.add(id(item))
                start = len(self._objects)
                self._add_parts(item)
                self._details.append(len(self._objects))
                parts = self._objects[start:]
                if not _WITHOUT_PARTS.issuperset(map(type, parts)):  # far faster than this loop
                    pending += parts

    def _add_parts(self, item: Any) -> None:
        kind = type(item)
        if issubclass(kind, dict):
            self._objects += [*item, *item.values()]
        elif issubclass(kind, list | tuple | set | frozenset | deque):
            self._objects += item
        elif issubclass(kind, bytearray | count):
            self._details.append(repr(item))
        elif dataclasses.is_dataclass(kind):
            self._objects += [getattr(item, each.name, None) for each in dataclasses.fields(kind)]
        elif hasattr(kind, "__pydantic_root_model__"):
            self._objects += [vars(item).get(name) for name in kind.model_fields]
            self._objects.append(item.__pydantic_extra__)

    def is_same(self, other: Content) -> bool:
        return self._details == other._details and all(
            map(operator.is_, self._objects, other._objects)
        )


@contextmanager
def refusing_io(fail: Callable[[str], NoReturn]) -> Iterator[None]:
    """Call `fail` with a reason instead of each external effect of the code in the block.

    Other threads are not affected.
    """
    _install_audit_hook()
    outer = _GUARD.fail
    _GUARD.fail = fail
    try:
        yield
    finally:
        _GUARD.fail = outer


@functools.cache
def _install_audit_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event not in _IO_EVENTS or (fail := _GUARD.fail) is None:
        return
    if event == "open":
        path, _, flags = args
        # A number is a file that is open already, such as the standard output.
        if not flags & (os.O_WRONLY | os.O_RDWR) or isinstance(path, int) or path == os.devnull:
            return
    if not _is_harmless(sys._getframe(1)):
        fail(
            f"it {_IO_EVENTS[event]} ({event}), but a command can run again or be undone. Move "
            "this code into a function with @effect, and use `context().schedule`. Or run it "
            "before the call, and pass its result as an argument"
        )


def _is_harmless(frame: FrameType | None) -> bool:
    """Return True if a finalizer or a harmless package is between `frame` and the command."""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] in _HARMLESS_PACKAGES:
            return True
        # The garbage collector can free an object of another part of the program in any command.
        if frame.f_code.co_name == "__del__":
            return True
        if module == f"{__package__}.transaction":
            break
        frame = frame.f_back
    return False
