"""None in the keys of indexes and tables. `sqlite_model.py` compares random cases with SQL."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from raftify_objects import CommandFailed, Index, State, Table, command, index


@dataclass
class Invoice:
    country: str
    state: str | None
    token: str | None = None


class Books(State):
    invoices: Table[int, Invoice]
    follows: Table[tuple[int, int], bool]
    by_place: Index[tuple[str, str | None], int, Invoice] = index(
        "invoices", lambda invoice: (invoice.country, invoice.state)
    )
    by_token: Index[str | None, int, Invoice] = index(
        "invoices", lambda invoice: invoice.token, unique=True
    )


@pytest.fixture
def books() -> Books:
    books = Books()
    books.invoices[1] = Invoice("Germany", "BY", "secret")
    books.invoices[2] = Invoice("Germany", None)
    books.invoices[3] = Invoice("France", None)
    return books


def test_an_index_has_the_records_with_none(books: Books) -> None:
    assert [*dict(books.by_place.with_prefix("Germany"))] == [2, 1]
    assert [*dict(books.by_place["Germany", None])] == [2]
    assert [*dict(books.by_token.between())] == [2, 3, 1]
    assert [*dict(books.by_token.between().scan(after=(None, 2)))] == [3, 1]


def test_a_missing_token_finds_no_record(books: Books) -> None:
    assert None not in books.by_token
    assert books.by_token[None].first() is None
    assert [*dict(books.by_token.with_prefix(""))] == [1]


def test_a_bound_is_never_compared_with_none(books: Books) -> None:
    assert [*dict(books.by_token.between(None, "z"))] == [1]
    assert [*dict(books.by_place.between(None, ("Germany", "Z")))] == [3, 1]
    with pytest.raises(TypeError, match="contains None"):
        books.by_place.between(("Germany", "A"), ("Germany", None))


def test_none_in_a_tuple_is_a_miss_in_a_table(books: Books) -> None:
    books.follows[1, 1] = True
    viewer: Any = None
    assert (viewer, 1) not in books.follows
    assert books.follows.get((1, viewer)) is None
    assert [*books.follows.with_prefix(viewer)] == []
    with pytest.raises(KeyError):
        del books.follows[viewer, 1]
    with pytest.raises(TypeError):
        books.follows[viewer, 1] = True


@dataclass
class Folder:
    parent: int | None
    name: str


class Files(State):
    folders: Table[int, Folder]
    by_path: Index[tuple[int | None, str], int, Folder] = index(
        "folders", lambda folder: (folder.parent, folder.name), unique=True
    )

    @command
    def create_if_missing(self, parent: int | None, name: str) -> None:
        if (parent, name) not in self.by_path:
            self.folders[len(self.folders)] = Folder(parent, name)

    @command
    def create_as_advised(self, parent: int | None, name: str) -> None:
        if not self.by_path.with_prefix(parent, name):
            self.folders[len(self.folders)] = Folder(parent, name)


def test_a_unique_index_refuses_the_lookup_of_a_tuple_with_none() -> None:
    files = Files()
    with pytest.raises(CommandFailed, match=r"write `\.with_prefix\(None, 'docs'\)`"):
        files.create_if_missing(None, "docs")
    for name in ("docs2", "docs", "docs", "docs"):
        files.create_as_advised(None, name)
    assert [folder.name for folder in files.folders.values()] == ["docs2", "docs"]
