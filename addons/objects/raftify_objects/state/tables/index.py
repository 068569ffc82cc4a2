"""`index`, `Index` and `Matches`: find the records of a table by their fields.

`index` only keeps its arguments; the `Definition` of the class examines them
(`index_definition.py`). In a command or read, the attribute is an `Index`. It turns a key, two
bounds or a prefix into a range of entries (`index_entries.py`), which is a `Matches`. Each use of
that object first lets the entries follow the records (`indexed_table.py`), and then scans them.

For example, `self.by_name["ann"].first()` reads the first entry that begins with "ann", and then
the record whose key follows in that entry.

Invariants:

- A query sees all earlier changes of its command, also those in place.
- A loop has the entries of its start. It skips an entry whose record has another key at its turn.
  So it visits no record twice, and it ends.
- A key is checked like that of a table: a wrong type is a `mistake`, and so is an operation that
  depends on the order of a plain `Enum`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeAlias, TypeVar, cast, overload

from raftify.errors import ConfigError
from raftify.errors.arguments import check_int, short_repr
from raftify_objects.state.jobs.effects import mistake
from raftify_objects.state.tables.index_definition import IndexDeclaration, IndexDefinition
from raftify_objects.state.tables.index_entries import IndexEntry
from raftify_objects.state.tables.indexed_table import IndexedTable
from raftify_objects.state.tables.table import K, TableKey, V, _checked
from raftify_objects.store.records import after_prefix
from raftify_objects.values.keys import has_none

_OptionalKey: TypeAlias = "TableKey | tuple[_OptionalKey, ...] | None"

IndexKey = TypeVar("IndexKey", bound=_OptionalKey)
_First = TypeVar("_First", bound=_OptionalKey)
_Second = TypeVar("_Second", bound=_OptionalKey)
_Third = TypeVar("_Third", bound=_OptionalKey)
_Text = TypeVar("_Text", str, bytes)


def index(
    table: str,
    key: Callable[[V], IndexKey | None],
    /,
    *,
    unique: bool = False,
    where: Callable[[V], bool] | None = None,
) -> Index[IndexKey, K, V]:
    """Declare an index of a table, in the body of a `State` class.

        class Site(State):
            users: Table[int, User]
            by_email: Index[str, int, User] = index("users", lambda user: user.email, unique=True)

    The hint has the type of the key in the index, and the two types of the table. Each command
    keeps the index correct, also if it changes a record in place. A release that adds an index
    builds it before its first command.

    The functions only name fields, and run once. Store a computed value in a field.

    Args:
        table: the name of the table in the class.
        key: returns a field or a tuple of fields, at any depth: `lambda u: (u.home.city, u.age)`.
            They have the types of table keys. An optional field can also be None, which is the
            lowest value. A field of a missing object counts as None. This key and that of the
            record can have about 500 bytes together.
        unique: a command raises NotUnique at its end if it has given two records the same key. So
            it can swap two keys. Only the end of the outermost command counts. A direct change of
            `Site()` in a test raises at the next call of a method. Any number of records can have
            the same key with None, as in SQL.
        where: only the records that meet this condition are in the index. It names a `bool`, or
            compares one field with a constant by `==`: `lambda u: u.role == Role.ADMIN`.

    Raises:
        ConfigError: when the class is defined, if a function does more than that, or if the hint
            does not match.
    """
    if type(table) is not str or type(unique) is not bool:
        raise ConfigError(
            'index needs the name of a table, and True or False for `unique`: `index("users", '
            "lambda user: user.email, unique=True)`"
        )
    return cast("Index[IndexKey, K, V]", IndexDeclaration(table, key, where, is_unique=unique))


class Index(Generic[IndexKey, K, V]):
    """The records of a table in the order of some of their fields, and then of their keys.

    `index` declares it. `self.by_email[address]`, `between` and `with_prefix` select records, and
    return `Matches`:

        found = self.by_email[address].first()        # the key and the record, or None
        for key, order in self.history.with_prefix(user).scan(reverse=True, limit=50): ...

    Entries count for the size of a command and for the quota. `Table.clear` stays one change, but
    `Table.delete_range` with a bound deletes each entry, so use `for_each` for a large range.

    Raises:
        CommandFailed, QueryFailed: a key does not match the hint, or the operation depends on the
            order of a plain `Enum`, as for a `Table`. The method fails even if it catches the
            error.
        TypeError: the same, if a test uses the index of `Site()` directly.
        ConfigError: the index is used after its command or read.
    """

    def __init__(
        self, table: IndexedTable[K, V] | None = None, definition: IndexDefinition | None = None, /
    ) -> None:
        if not isinstance(table, IndexedTable) or definition is None:
            raise mistake("an Index exists only in a State: declare it with `index(...)`")
        self._table = table
        self._keys = definition.keys
        self._entries = table._entries_of(definition)

    def __getitem__(self, key: IndexKey | None, /) -> Matches[IndexKey, K, V]:
        """Select the records with this key. None matches None, like `IS NULL` in SQL.

        In a unique index, the key None matches no record. So a missing token finds no user. A tuple
        with None is refused there, because `=` and `IS` of SQL would give different answers.
        """
        if self._entries.index.is_unique and has_none(key):
            if key is not None:
                raise mistake(
                    f"{self._keys.place}: the key {short_repr(key)} contains None, which a unique "
                    "index allows any number of times. To find such records, write "
                    f"`.with_prefix{short_repr(key)}`. To keep them unique, store a value such as "
                    "0 instead of None. If None must find nothing, test for it before the lookup",
                    TypeError,
                )
            return Matches(self, b"", b"", None)
        low = self._pack(key)
        return Matches(self, low, after_prefix(low), None)

    def __contains__(self, key: IndexKey | None, /) -> bool:
        """Return True if a record has this key."""
        return bool(self[key])

    def between(
        self, start: IndexKey | None = None, stop: IndexKey | None = None
    ) -> Matches[IndexKey, K, V]:
        """Select the records with `start <= key < stop`. None is an end of the index.

        Without a bound, these are all records. A bound omits each record for which it would be
        compared with None, like `<` in SQL. So a tuple with None cannot be a bound.
        """
        prefix = self._entries.prefix
        low = prefix + self._keys.lowest_without_none()
        high = after_prefix(prefix)
        if start is None and stop is None:
            return Matches(self, prefix, high, 0)
        omitted: tuple[bytes, ...] = ()
        if start is not None:
            low = self._pack_bound(start)
        if stop is not None:
            high = self._pack_bound(stop)
            omitted = tuple(prefix + each for each in self._keys.incomparable_with(stop))
        _checked(self._keys.check_range, start, stop)
        return Matches(self, low, high, None, omitted)

    @overload
    def with_prefix(self: Index[_Text, K, V], prefix: _Text, /) -> Matches[_Text, K, V]: ...
    @overload
    def with_prefix(self: Index[_Text | None, K, V], prefix: _Text, /) -> Matches[_Text, K, V]: ...
    @overload
    def with_prefix(
        self: Index[tuple[_First, _Second], K, V], first: _First, second: _Second = ..., /
    ) -> Matches[tuple[_First, _Second], K, V]: ...
    @overload
    def with_prefix(
        self: Index[tuple[_First, _Second, _Third], K, V],
        first: _First,
        second: _Second = ...,
        third: _Third = ...,
        /,
    ) -> Matches[tuple[_First, _Second, _Third], K, V]: ...
    def with_prefix(self, /, *parts: object) -> Matches[Any, K, V]:
        """Select the keys that begin with a text, or with the given parts of a tuple."""
        if has_none(parts) and not self._keys.layout.parts:  # no text begins with None
            return Matches(self, b"", b"", None)
        low = self._entries.prefix + _checked(self._keys.pack_prefix, *parts)
        return Matches(self, low, after_prefix(low), len(parts))

    def __repr__(self) -> str:
        return f"<Index {self._keys.place}>"

    def __iter__(self) -> NoReturn:
        # Without this method, Python would call `__getitem__` with 0, 1, and so on.
        raise mistake(f"select the records of {self._keys.place} first: `between()` selects all")

    def __bool__(self) -> bool:
        return bool(self.between())

    def __reduce__(self) -> NoReturn:
        raise mistake("an Index is a view of the store: copy its records with `list(...)`")

    if not TYPE_CHECKING:  # otherwise a type checker would accept each attribute

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"an Index has no `{name}`. `index[key].first()` returns the key and the value of "
                "a record, or None. `index.between()` selects all records"
            )

    def _pack(self, key: object) -> bytes:
        return self._entries.prefix + _checked(self._keys.pack, key)

    def _pack_bound(self, key: object) -> bytes:
        if has_none(key):
            raise mistake(
                f"{self._keys.place}: the bound {short_repr(key)} contains None. For an open end, "
                "pass a value such as `date.min`. To select None, use `with_prefix`",
                TypeError,
            )
        return self._pack(key)


class Matches(Generic[IndexKey, K, V]):
    """The records that an `Index` has selected. Each use reads them again, on demand.

    A loop yields the key and the value of each record, in the order of the index. It can change
    and delete records. It visits none twice, and skips one whose key in the index has changed
    before its turn. The object is true if it has a record.
    """

    def __init__(
        self,
        source: Index[IndexKey, K, V],
        low: bytes,
        high: bytes,
        common: int | None,
        omitted: tuple[bytes, ...] = (),
        /,
    ) -> None:
        self._index = source
        self._low = low
        self._high = high
        #: The argument for `KeyCodec.check_order`, or None if the keys are known to have an order.
        self._common = common
        #: The prefixes of the entries in the range that do not match.
        self._omitted = omitted

    def scan(
        self,
        *,
        after: tuple[IndexKey | None, K] | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[K, V]]:
        """Yield the keys and values of the records.

        Args:
            after: begin behind this position, for the next page. It is the key in the index and
                the key of the last record of the previous page. That record need not exist.
            reverse: begin with the last record.
            limit: yield at most this number of records.
        """
        low = self._low
        high = self._high
        if after is not None or reverse or limit is not None:
            self._check_order()
        if after is not None:
            position = self._position(after)
            if reverse:
                high = min(high, position)
            else:
                low = max(low, position + b"\0")
        return islice(self._records(low, high, reverse=reverse), _checked_limit(limit))

    def first(self) -> tuple[K, V] | None:
        """Return the key and the value of the first record, or None."""
        self._check_order()
        return next(self._records(self._low, self._high, is_loop=False), None)

    def count(self, *, limit: int | None = None) -> int:
        """Return the number of records, but at most `limit`.

        It reads one entry for each record, so its time grows with the result.
        """
        entries = self._scan_entries(self._low, self._high, reverse=False)
        return sum(1 for _ in islice(entries, _checked_limit(limit)))

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._records(self._low, self._high)

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return self.scan(reverse=True)

    def __len__(self) -> NoReturn:
        # `list(matches)` calls this, too, and ignores a TypeError. A count would scan the entries
        # twice, and a `mistake` would fail the command.
        raise TypeError("the matches of an index have no `len`: write `matches.count()`")

    def __bool__(self) -> bool:
        return next(self._records(self._low, self._high, is_loop=False), None) is not None

    def __contains__(self, _: object, /) -> NoReturn:
        # Without this method, `key in matches` would compare the key with pairs, and be False.
        raise mistake("`in` cannot search the matches of an index: write `key in dict(matches)`")

    def __repr__(self) -> str:
        return f"<Matches of {self._index._keys.place}>"

    def __reduce__(self) -> NoReturn:
        raise mistake("the matches of an index are a view of the store: copy them with `list(...)`")

    def _check_order(self) -> None:
        if self._common is not None:
            _checked(self._index._keys.check_order, self._common)
        if not self._index._entries.index.is_unique:  # the keys of the records decide a tie
            _checked(self._index._table._keys.check_order)

    def _position(self, after: tuple[IndexKey | None, K]) -> bytes:
        """Return the stored key of the entry that `after` names."""
        if not isinstance(after, tuple) or len(after) != 2:
            raise mistake(
                f"`after` is {short_repr(after)}, but it must be a pair for the last record of the "
                "previous page: write `after=(its key in the index, its key in the table)`",
                TypeError,
            )
        return self._index._pack(after[0]) + _checked(self._index._table._keys.pack, after[1])

    def _scan_entries(
        self, low: bytes, high: bytes, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        table = self._index._table
        table._check_open()
        table._follow(self._index._entries.index)
        found = self._index._entries.scan(low, high, reverse=reverse)
        if self._omitted:
            return (entry for entry in found if not entry[0].startswith(self._omitted))
        return found

    def _records(
        self, low: bytes, high: bytes, *, reverse: bool = False, is_loop: bool = True
    ) -> Iterator[tuple[K, V]]:
        table = self._index._table
        entries = self._index._entries
        found = self._scan_entries(low, high, reverse=reverse)
        if is_loop and not table._scope.has_fixed_view:
            found = iter([*found])  # the loop of a test can call a command
        for key, value in found:
            record = table._record_of(entries, IndexEntry.from_record(entries.prefix, key, value))
            if record is not None:
                yield record
                table._check_open()


def _checked_limit(limit: int | None) -> int | None:
    return None if limit is None else min(check_int("limit", limit), 1 << 62)
