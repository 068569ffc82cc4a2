"""The calls of SQL functions in a schema, as SQLite compiles them.

The text of a schema does not show them reliably: `date` can be a type, a column or a comment. The
authorizer sees no arguments, and in SQLite 3.40 no DEFAULT. So this module reads EXPLAIN,
which lists the program of a statement with its defaults, indexes and triggers:

    String8    p2=17  p4='localtime'           puts a text into register 17
    Function   p1=3   p2=16  p4=datetime(-1)   the arguments begin in register 16, and the bits of
                                               p1 mark the constant ones

`PureFunc` replaces `Function` in an index, a generated column and a CHECK.
"""

# ruff: noqa: S608 - SQL has no parameters for names

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftify.machines.sqlite.connection import Connection

#: The name of each table and view, also in quotes.
_TABLES: Final = """
SELECT name, printf('"%w"', name) FROM pragma_table_list
WHERE type IN ('table', 'view') AND schema = 'main'
"""
_ASSIGNMENTS: Final = """
SELECT group_concat(printf('"%w" = NULL', name)) FROM pragma_table_xinfo(?) WHERE NOT hidden
"""


class Call(NamedTuple):
    """A call of the function `name` during a write to `table`."""

    table: str
    name: str
    #: SQLite relies on getting the same result again.
    is_pure: bool
    has_arguments: bool
    #: The arguments that are constant texts, in lower case and by position.
    texts: dict[int, str]


def calls_of_writes(db: Connection) -> Iterator[Call]:
    """Yield the calls that an INSERT, an UPDATE or a DELETE can cause without naming them."""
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
