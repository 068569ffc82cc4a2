"""The SQL functions that take the time and the random values from the cluster.

Python cannot give SQLite another clock. So a connection gets replacements for these functions. A
replacement puts the time in the place of 'now', and calls the original on a connection in memory:
`date('now', '+1 day')` becomes `date('2030-01-01 00:00:00.000', '+1 day')`.

`calls_of_writes` finds the calls that a schema hides in its defaults, indexes and triggers.

Invariants:

- Without the time of an entry, the writer refuses all of these calls. Release 0.3 has rejected such
  an entry, and its replay must have the same effect.
- 'now' never reaches an index, a generated column or a CHECK. SQLite would compute another key
  later, and report a corruption. A replacement cannot see its caller. So `date('now')` is refused
  everywhere while one of these uses `date`. SQLite itself keeps CURRENT_TIMESTAMP and `random()`
  out of indexes and generated columns.
- A refusal depends only on the entry and the schema, and not on what this process has cached.
"""

# ruff: noqa: S608 - SQL has no parameters for names

from __future__ import annotations

import secrets
import sqlite3
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from datetime import datetime
from functools import cache, lru_cache, partial
from typing import Any, Final, NamedTuple, NoReturn

from raftify.errors import ConfigError, StorageError
from raftify.state_machine.sqlite.connection import Connection, storage_errors
from raftify.state_machine.time_source import CURRENT_SOURCE

#: The functions that understand 'now', and the positions of the times among their arguments.
_TIME_POSITIONS: Final = {
    "date": (0,), "time": (0,), "datetime": (0,), "julianday": (0,), "unixepoch": (0,),
    "strftime": (1,), "timediff": (0, 1),
}  # fmt: skip
#: The words for the present time. SQLite also reads a blob as a text.
_NOW: Final = frozenset({"now", "subsec", "subsecond", b"now", b"subsec", b"subsecond"})
_TEXT: Final = (str, bytes)
#: The part of `_text_of` that each keyword returns.
_KEYWORDS: Final = {
    "current_timestamp": slice(19), "current_date": slice(10), "current_time": slice(11, 19),
}  # fmt: skip
#: 2048 is SQLITE_DETERMINISTIC. The two exceptions are reset before each entry.
_VOLATILE_FUNCTIONS: Final = """
SELECT name, narg FROM pragma_function_list WHERE builtin AND type = 's' AND NOT flags & 2048
AND name NOT IN ('changes', 'last_insert_rowid')
"""
#: The statements for the tables and indexes. They include an index that is being filled.
_DEFINITIONS: Final = """
SELECT ifnull(group_concat(sql, char(0)), '') FROM sqlite_schema
WHERE rootpage AND name NOT GLOB 'sqlite_*'
"""
_LARGEST_INTEGER: Final = 2**63 - 1

_VOLATILE: Final = "{0}(), because it differs between members"
_LOCAL: Final = "{0}() with 'localtime' or 'utc', because time zones differ between members"
_NOW_IS_PURE: Final = (
    "{0}() with 'now' while an index, a generated column or a CHECK uses {0}(). Write "
    "CURRENT_TIMESTAMP in the place of 'now'"
)
_NO_ENTRY: Final = (
    "{0}() without the time of an entry. Entries from before raftify 0.4 have none. In a test "
    "without a node, use `with raftify.testing.FakeClock():`"
)

#: The name of each table and view, also in quotes.
_TABLES: Final = """
SELECT name, printf('"%w"', name) FROM pragma_table_list
WHERE type IN ('table', 'view') AND schema = 'main'
"""
_ASSIGNMENTS: Final = """
SELECT group_concat(printf('"%w" = NULL', name)) FROM pragma_table_xinfo(?) WHERE NOT hidden
"""


class RefusedWrite(NamedTuple):
    """A table, and the call that rejects a write to it, with the reason."""

    table: str
    call: str

    def __str__(self) -> str:
        return f"a write to `{self.table}` calls {self.call}"


class EntryFunctions:
    """Gives the writer `db` the values of the running entry, and refuses other volatile functions.

    Args:
        configure: adds the functions and collations of the program to a connection. The caller
            must keep it.
    """

    def __init__(self, db: Connection, configure: Callable[[sqlite3.Connection], None]) -> None:
        # The collector does not see the references of an SQL function, so a cycle would stay.
        self._db: Any = weakref.proxy(db)
        self._configure = weakref.proxy(configure)
        self._plain = Connection(":memory:")
        #: The statement of `_without_clock` for a function and its number of arguments.
        self._statements: dict[tuple[str, int], str] = {}
        #: The last result of `_pure_functions`, and the definitions that it belongs to.
        self._pure: tuple[str, set[str]] = "", set()
        #: `_pure_functions` has read the definitions since the last `forget_schema`.
        self._knows_schema = False
        replacements: dict[str, Callable[..., object]] = {
            name: partial(_keyword, part, _entry_time) for name, part in _KEYWORDS.items()
        }
        replacements |= {"random": _random_integer, "randomblob": self._random_blob}
        self._volatile = set[str]()
        for name, count in self._plain.own(_VOLATILE_FUNCTIONS):
            if name in replacements:
                db.create_function(name, count, partial(self._of_entry, name, replacements[name]))
            else:
                db.create_function(name, count, partial(self._refuse, _VOLATILE, name))
                self._volatile.add(name)
        for name, count in _time_functions():
            db.create_function(name, count, partial(self._time, name), deterministic=True)

    def _refuse(self, reason: str, name: str, *_: object) -> NoReturn:
        self._db.refusal = reason.format(name)
        raise ValueError

    def _of_entry(self, name: str, function: Callable[..., object], *arguments: object) -> Any:
        if not CURRENT_SOURCE.get().has_entry():
            self._refuse(_NO_ENTRY, name)
        return function(*arguments)

    def _random_blob(self, size: object) -> bytes:
        [(count,)] = self._plain.own("SELECT max(ifnull(CAST(? AS INTEGER), 1), 1)", size)
        if count > self._db.getlimit(sqlite3.SQLITE_LIMIT_LENGTH):
            raise OverflowError  # SQLite reports "string or blob too big"
        return CURRENT_SOURCE.get().random_bytes(count)

    def _time(self, name: str, *arguments: object) -> Any:
        values: Sequence[object] = arguments
        reason = _LOCAL
        if positions := _positions_of_now(name, arguments):
            if not CURRENT_SOURCE.get().has_entry():
                reason = _NO_ENTRY
            elif name in self._pure_functions():
                reason = _NOW_IS_PURE
            else:
                values = _with_time(name, arguments, positions, _entry_time())
        try:
            return self._without_clock(name, values)
        except sqlite3.OperationalError:
            self._refuse(reason, name)

    def _without_clock(self, name: str, values: Sequence[object]) -> Any:
        """Call the original in a generated column. SQLite refuses the clock and the zone there."""
        count = len(values)
        if (name, count) not in self._statements:
            columns = [f"c{i}" for i in range(count)]
            result = f"result AS ({name}({','.join(columns)}))"
            self._plain.own(f"CREATE TABLE {name}{count} ({','.join(['id', *columns, result])})")
            self._statements[name, count] = (
                f"REPLACE INTO {name}{count} ({','.join(['rowid', *columns])}) "
                f"VALUES (0{', ?' * count}) RETURNING result"
            )
        return self._plain.own(self._statements[name, count], *values)[0][0]

    def _pure_functions(self) -> set[str]:
        """Return the functions that an index, a generated column or a CHECK uses.

        After a rollback, SQLite uses a `schema_version` again. So in a transaction with DDL, each
        call compares the definitions. They are compiled in an empty database, because the writer
        does not know a new index until it has filled it.
        """
        if self._knows_schema and not self._db.has_compiled_ddl:
            return self._pure[1]
        try:
            with storage_errors(None):
                [(definitions,)] = self._db.own(_DEFINITIONS)
        except StorageError as error:
            self._db.ending = error  # SQLite would report it as a mistake of the statement
            raise
        if definitions != self._pure[0]:
            with closing(Connection(":memory:")) as empty:
                self._configure(empty)
                empty.own("PRAGMA foreign_keys = OFF")
                for definition in definitions.split("\0"):
                    empty.own(definition)
                names = {call.name for call in calls_of_writes(empty) if call.is_pure}
            self._pure = definitions, names
        self._knows_schema = True
        return self._pure[1]

    def forget_schema(self) -> None:
        """Call this between two transactions, if the tables or the indexes can have changed."""
        self._knows_schema = False
        self._db.guard()

    def refused_writes(self) -> set[RefusedWrite]:
        """Return each call in a default, a trigger or a constraint that no entry can make."""
        return {
            RefusedWrite(call.table, reason.format(call.name))
            for call in calls_of_writes(self._db)
            if (reason := self._reason_against(call))
        }

    def _reason_against(self, call: Call) -> str:
        if call.name not in _TIME_POSITIONS:
            return _VOLATILE if call.name in self._volatile else ""
        times = _TIME_POSITIONS[call.name]
        if any(text in ("localtime", "utc") and i > times[-1] for i, text in call.texts.items()):
            return _LOCAL
        has_now = not call.has_arguments or any(call.texts.get(i) in _NOW for i in times)
        return _NOW_IS_PURE if has_now and call.name in self._pure_functions() else ""


def use_time_of_reads(db: Connection) -> None:
    """Give the reader `db` the time of the cluster. Its random values stay those of SQLite."""
    reader: Any = weakref.proxy(db)
    plain = Connection(":memory:")

    def now() -> str:
        if not reader.statement_time:
            try:
                reader.statement_time = _text_of(CURRENT_SOURCE.get().now())
            except ConfigError:  # the program has kept the connection after its read
                [(reader.statement_time,)] = plain.own("SELECT strftime('%Y-%m-%d %H:%M:%f')")
        return str(reader.statement_time)

    def time(name: str, *arguments: object) -> Any:
        positions = _positions_of_now(name, arguments)
        # Like 'now', a time with a zone is not changed by the modifier 'utc'.
        values = _with_time(name, arguments, positions, f"{now()}Z") if positions else arguments
        return sqlite3.Cursor(plain).execute(_select(name, len(values)), values).fetchone()[0]

    for name, part in _KEYWORDS.items():
        db.create_function(name, 0, partial(_keyword, part, now), deterministic=True)
    for name, count in _time_functions():
        db.create_function(name, count, partial(time, name), deterministic=True)


@cache
def _time_functions() -> list[tuple[str, int]]:
    """Return those that this version of SQLite has, each with its number of arguments."""
    with closing(Connection(":memory:")) as db:
        functions = db.own("SELECT name, narg FROM pragma_function_list")
    return [(name, count) for name, count in functions if name in _TIME_POSITIONS]


@cache
def _select(name: str, count: int) -> str:
    return f"SELECT {name}({','.join('?' * count)})"


def _positions_of_now(name: str, values: Sequence[object]) -> list[int]:
    """Return the positions that mean the present time. A missing time does, as in `date()`."""
    positions = []
    for i in _TIME_POSITIONS[name]:
        value = values[i] if i < len(values) else "now"
        if isinstance(value, _TEXT) and value.lower() in _NOW and i <= len(values):
            positions.append(i)
    return positions


def _with_time(name: str, values: Sequence[Any], positions: list[int], time: str) -> list[object]:
    """Return `values` with `time` at `positions`. A replaced 'subsec' becomes a modifier."""
    result = [*values]
    for i in positions:
        is_modifier = i < len(values) and len(values[i]) > len("now") and name != "timediff"
        result[i : i + 1] = [time, values[i]] if is_modifier else [time]
    return result


@lru_cache(maxsize=1)
def _text_of(time: datetime) -> str:
    """Return `time` with the milliseconds of SQLite.

    A fourth digit follows, because SQLite 3.40 rounds down, and would read "01.001" as 1.000 s.
    """
    return time.replace(tzinfo=None).isoformat(" ", "milliseconds") + "1"


def _entry_time() -> str:
    return _text_of(CURRENT_SOURCE.get().now())


def _keyword(part: slice, now: Callable[[], str]) -> str:
    return now()[part]


def _random_integer() -> int:
    """As in SQLite, the lowest integer is left out, because its `abs` would overflow."""
    return max(int.from_bytes(CURRENT_SOURCE.get().random_bytes(8), signed=True), -_LARGEST_INTEGER)


# -- the calls in a schema ---------------------------------------------------------------------


def calls_of_writes(db: Connection) -> Iterator[Call]:
    """Yield the calls that an INSERT, an UPDATE or a DELETE can cause without naming them.

    The text of a schema does not show them reliably: `date` can be a type, a column or a comment.
    The authorizer sees no arguments, and in SQLite 3.40 no DEFAULT. So this function reads EXPLAIN,
    which lists the program of a statement with its defaults, indexes and triggers:

        String8    p2=17  p4='localtime'           puts a text into register 17
        Function   p1=3   p2=16  p4=datetime(-1)   the arguments begin in register 16, and the bits
                                                   of p1 mark the constant ones

    `PureFunc` replaces `Function` in an index, a generated column and a CHECK.
    """
    for table, quoted in db.own(_TABLES):
        [(assignments,)] = _rows(db, _ASSIGNMENTS, table) or [("",)]
        for write in (
            f"INSERT INTO {quoted} DEFAULT VALUES",
            f"UPDATE {quoted} SET {assignments}",
            f"DELETE FROM {quoted}",
        ):
            # A cached EXPLAIN does not notice a change of the schema, so each text is new.
            yield from _calls(table, _rows(db, f"EXPLAIN {write} /* {secrets.token_hex()} */"))


def _rows(db: Connection, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
    """Return no rows if SQLite cannot compile `sql`, such as a write to a view without triggers."""
    text_factory = db.text_factory
    db.text_factory = lambda text: text.decode(errors="replace")  # EXPLAIN shows a blob as a text
    try:
        return db.own(sql, *parameters)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_ERROR:
            raise
        return []
    finally:
        db.text_factory = text_factory


def _calls(table: str, instructions: list[tuple[Any, ...]]) -> Iterator[Call]:
    texts: dict[int, str] = {}
    found = []
    for _, opcode, p1, p2, _, p4, *_ in instructions:
        if opcode == "Init":  # each trigger has its own registers
            texts = {}
        elif opcode == "String8":  # it can follow its call in the list
            texts[p2] = p4.lower()
        elif opcode in ("Function", "PureFunc"):
            found.append((p4.partition("(")[0], opcode == "PureFunc", p1, p2, texts))
    for name, is_pure, constants, first, texts in found:
        positions = [i for i in range(constants.bit_length()) if constants >> i & 1]
        arguments = {i: texts[first + i] for i in positions if first + i in texts}
        yield Call(table, name, is_pure, first != 0, arguments)


class Call(NamedTuple):
    """A call of the function `name` during a write to `table`."""

    table: str
    name: str
    #: SQLite relies on getting the same result again.
    is_pure: bool
    has_arguments: bool
    #: The arguments that are constant texts, in lower case and by position.
    texts: dict[int, str]
