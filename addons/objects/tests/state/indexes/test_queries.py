"""Single rules of the queries and the entries. `test_model.py` covers their combinations."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from operator import attrgetter
from typing import Any, cast
from zoneinfo import ZoneInfo

import pytest

from addons.objects.tests.support.stores import Scripted, Store
from raftify import ConfigError, QueryFailed
from raftify_objects import CommandFailed, Index, NotUnique, Table, command, context, index
from raftify_objects.state.definition import definition_of
from raftify_objects.state.tables import indexed_table
from raftify_objects.state.tables.index_catalog import ENTRIES
from raftify_objects.store.records import Changes
from raftify_objects.testing import Clock


class Role(Enum):
    GUEST = 1
    ADMIN = 2


@dataclass
class Login:
    name: str
    expires: datetime | None = None
    role: Role = Role.GUEST


class Logins(Scripted):
    logins: Table[int, Login]
    by_name: Index[str, int, Login] = index("logins", lambda login: login.name, unique=True)
    by_expiry: Index[datetime, int, Login] = index("logins", lambda login: login.expires)
    by_role: Index[Role, int, Login] = index("logins", lambda login: login.role)

    @command(raises=(NotUnique,))
    def rename(self, names: dict[int, str]) -> None:
        for key, name in names.items():
            self.logins.setdefault(key, Login("")).name = name

    @command
    def add_new(self, names: list[str]) -> list[str]:
        skipped = []
        for name in names:
            if name in self.by_name:
                skipped.append(name)
            else:
                self.rename({len(self.logins): name})
        return skipped

    @command
    def set_fold(self, key: int) -> None:
        login = self.logins[key]
        assert login.expires
        login.expires = login.expires.replace(fold=1)

    @command(every=timedelta(minutes=1))
    def expire(self) -> None:
        expired = list(self.by_expiry.between(None, context().now).scan(limit=10))
        for key, _ in expired:
            del self.logins[key]
        if len(expired) == 10:
            context().schedule(None, Logins.expire)


def store_with(*names: str) -> Store:
    store = Store(Logins)
    store.call(lambda state: state.rename(dict(enumerate(names))))
    return store


def keys_of(matches: Any) -> list[int]:
    return [key for key, _ in matches]


def test_two_records_swap_a_unique_key() -> None:
    state = Logins()
    state.rename({1: "ann", 2: "bob"})
    state.rename({1: "bob", 2: "ann"})
    with pytest.raises(NotUnique, match=r"logins\[1\] and Logins.logins\[3\]") as caught:
        state.rename({3: "bob"})
    assert "bob" not in str(caught.value)
    assert keys_of(state.by_name.between()) == [2, 1]


def test_a_duplicate_keeps_its_class_without_raises() -> None:
    store = store_with("a")
    with pytest.raises(NotUnique, match="by_name"):
        store.execute("s.logins[5] = Login('a')", Login=Login)
    assert store.outcome.changes is None
    assert not store.outcome.is_final


def test_a_command_skips_duplicates_with_a_lookup() -> None:
    state = Logins()
    assert state.add_new(["a", "b", "a", "c", "b"]) == ["a", "b"]
    assert [login.name for login in state.logins.values()] == ["a", "b", "c"]


def test_an_inner_command_does_not_fail_for_a_swap_of_the_outer_one() -> None:
    def swap(state: Logins) -> None:
        state.logins[0].name = "b"
        state.rename({5: "c"})
        state.logins[1].name = "a"

    store = store_with("a", "b")
    store.call(swap)
    assert store.read(lambda state: keys_of(state.by_name.between())) == [1, 0, 5]


def test_a_duplicate_of_an_inner_command_fails_the_outer_one() -> None:
    def change(state: Logins) -> None:
        with suppress(NotUnique):
            state.rename({6: "b"})

    with pytest.raises(NotUnique, match=r"\[1\] and Logins.logins\[6\]"):
        store_with("a", "b").call(change)


def test_two_inner_commands_swap_a_unique_key() -> None:
    def swap(state: Logins) -> None:
        state.rename({0: "b"})
        assert keys_of(state.by_name.between()) == [0, 1]
        state.rename({1: "a"})

    store = store_with("a", "b")
    store.call(swap)
    assert store.read(lambda state: keys_of(state.by_name.between())) == [1, 0]


def test_a_direct_duplicate_raises_at_the_next_call_until_it_is_repaired() -> None:
    state = Logins()
    state.logins.update({1: Login("a"), 2: Login("a")})
    for _ in range(2):
        with pytest.raises(NotUnique):
            state.rename({})
    state.logins[2].name = "b"
    state.rename({})
    assert keys_of(state.by_name.between()) == [1, 2]


def test_the_loop_of_a_test_can_call_commands() -> None:
    state = Logins()
    state.rename({1: "a", 2: "b", 3: "c"})
    visited = []
    for key, login in state.by_name.between():
        visited.append(key)
        state.rename({key: login.name + "z", 2: "moved"})
    assert visited == [1, 3]


def test_a_loop_skips_a_record_that_has_moved_or_is_deleted() -> None:
    def loop(state: Logins) -> list[int]:
        visited = []
        for key, _ in state.by_name.between():
            visited.append(key)
            state.logins[1].name = "z"
            state.logins.pop(2, None)
        return visited

    assert store_with("a", "b", "c", "d").call(loop) == [0, 3]


def test_equal_local_times_are_different_keys() -> None:
    first = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    state = Logins()
    state.logins[1] = Login("a", first)
    state.set_fold(1)
    assert first not in state.by_expiry
    assert first.replace(fold=1).astimezone(UTC) in state.by_expiry


def test_the_recipe_for_expiry() -> None:
    state = Logins()
    clock = Clock(state)
    state.logins.update({n: Login(str(n), clock.now + timedelta(hours=n % 2)) for n in range(50)})
    clock.advance(60)
    assert len(state.logins) == 25


@pytest.mark.parametrize(
    ("login", "text"),
    [
        (
            Login("secret", datetime.fromisoformat("2031-01-01")),
            "by_expiry is invalid: a datetime without a zone",
        ),
        (Login("secret" * 100), "by_name and its own key have 605 bytes"),
        (Login(5), r"\.name: expected str"),  # type: ignore[arg-type]
        ("secret", "expected Login"),
    ],
)
def test_a_record_that_can_have_no_entry_fails_its_command(login: Login, text: str) -> None:
    with pytest.raises(CommandFailed, match=rf"Logins.logins\[7\].*{text}") as caught:
        Store(Logins).execute("s.logins[7] = login", login=login)
    assert "secret" not in str(caught.value)
    assert "2031" not in str(caught.value)


def test_a_position_without_the_key_in_the_index_shows_the_right_form() -> None:
    with pytest.raises(TypeError, match=r"`after` is 2, .* write `after=\(its key in the index, "):
        list(Logins().by_name["a"].scan(after=cast("Any", 2)))


@pytest.mark.parametrize(
    "use",
    [
        lambda state: state.by_name[5],
        lambda state: state.by_name.between(5),
        lambda state: state.by_name.between().scan(after="a"),
        lambda state: state.by_name.between().scan(after=("a", "b")),
        lambda state: state.by_expiry.with_prefix(5),
        lambda state: state.by_role.between(Role.GUEST),
        lambda state: state.by_role.between().first(),
        lambda state: state.by_role.between().scan(limit=1),
        lambda state: list(state.by_name),
        lambda state: 0 in state.by_name["a"],
    ],
)
def test_a_wrong_use_fails_even_if_it_is_caught(use: Callable[[Any], object]) -> None:
    def script(state: Logins) -> None:
        with suppress(Exception):
            use(state)

    with pytest.raises(QueryFailed):
        store_with("a").query(script)


def test_lookups_that_need_no_order_or_have_no_key() -> None:
    state = Logins()
    state.rename({1: "a", 2: "b"})
    assert keys_of(state.by_role[Role.GUEST].scan(reverse=True, limit=1)) == [2]
    assert state.by_role.between().count() == 2
    assert keys_of(state.by_expiry[None]) == [1, 2]
    assert state.by_name["x" * 1000].count() == 0
    assert (bool(state.by_name), bool(Logins().by_name)) == (True, False)


def test_a_read_gets_new_objects_and_cannot_change_them() -> None:
    store = store_with("a")
    assert store.read(lambda state: state.by_name["a"].first()[1] is not state.logins[0])
    with pytest.raises(QueryFailed, match="it changes"):
        store.read(lambda state: setattr(state.by_name["a"].first()[1], "name", "b"))


def test_matches_cannot_leave_their_read() -> None:
    store = store_with("a")
    with pytest.raises(ConfigError, match="only during"):
        store.read(lambda state: state.by_name["a"])
    (matches,) = store.read(lambda state: [state.by_name["a"]])
    with pytest.raises(ConfigError, match="only during"):
        matches.count()


@pytest.mark.parametrize("record", [None, Login("other")])
def test_an_entry_that_does_not_match_its_record_raises(record: Login | None) -> None:
    store = store_with("a")
    field = definition_of(Logins).fields["logins"]
    assert field.key is not None
    data = None if record is None else field.codec.encode(record)
    store.records.update(Changes({field.prefix + field.key.pack(0): data}))
    with pytest.raises(QueryFailed, match="does not match its record"):
        store.read(lambda state: state.by_name["a"].first())
    with pytest.raises(CommandFailed, match="does not match its record"):
        store.call(lambda state: state.rename({1: "a"}))


def test_only_changed_entries_are_in_the_log_and_they_count_for_the_quota() -> None:
    store = store_with("a", "b")
    assert store.outcome.growth > sum(len(key) for key in store.records.data if key[:2] == ENTRIES)
    store.execute("s.logins[0].name = 'x'; s.by_name['x'].first(); s.logins[0].name = 'a'")
    assert store.outcome.changes is None
    store.execute("s.logins.clear()")
    assert store.outcome.changes is not None
    assert len(store.outcome.changes.ranges) == 4  # type: ignore[unreachable]
    assert not store.records.data


def test_too_large_a_range_names_for_each(monkeypatch: pytest.MonkeyPatch) -> None:
    store = store_with(*map(str, range(50)))
    monkeypatch.setattr("raftify_objects.state.transaction.StateTransaction.max_bytes", 1000)
    with pytest.raises(CommandFailed, match=r"entries of indexes.*for_each"):
        store.execute("s.logins.delete_range(1)")
    monkeypatch.setattr(indexed_table, "MAX_TOUCHED_RECORDS", 10)
    with pytest.raises(CommandFailed, match=r"in the indexes.*for_each"):
        store.execute("s.logins.delete_range(1)")


@pytest.fixture
def compared(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The key of each record that a table has compared with its entries."""
    keys = []
    follow = indexed_table.IndexedTable._follow_record

    def count(table: Any, key: bytes) -> None:
        keys.append(key)
        follow(table, key)

    monkeypatch.setattr(indexed_table.IndexedTable, "_follow_record", count)
    return keys


def test_a_loop_of_inner_commands_is_linear_while_records_are_held(compared: list[bytes]) -> None:
    def script(state: Logins) -> None:
        for key, login in list(state.logins.items()):
            state.rename({key: f"new {login.name}"})

    store_with(*map(str, range(200))).call(script)
    assert len(compared) < 200 * 15


def test_inserting_and_looking_up_in_turn_is_linear(compared: list[bytes]) -> None:
    def script(state: Logins) -> None:
        held = state.logins[0]
        for key in range(1, 400):
            state.logins[key] = Login(str(key))
            assert str(key) in state.by_name
        held.name = "late"
        state.logins[1].name = "later"
        assert keys_of(state.by_name.with_prefix("late")) == [0, 1]

    store_with("a").call(script)
    assert len(compared) < 400 * 15


def test_an_import_that_holds_its_rows_follows_only_the_changed_ones(compared: list[bytes]) -> None:
    def script(state: Logins) -> None:
        rows = [Login(str(key)) for key in range(400)]
        for key, row in enumerate(rows):
            assert row.name not in state.by_name
            state.logins[key] = row
        rows[7].name = "late"
        assert keys_of(state.by_name["late"]) == [7]
        assert "7" not in state.by_name

    Store(Logins).call(script)
    assert len(compared) < 400 * 3


def test_a_lookup_sees_a_change_of_a_record_that_the_code_has_dropped_since() -> None:
    def script(state: Logins) -> None:
        login = state.logins[0]
        assert "b" not in state.by_name
        login.role = Role.ADMIN
        del login
        for key in range(1, 100):  # these lookups use another index, and release the record
            state.logins[key] = Login(str(key))
            assert str(key) in state.by_name
        assert keys_of(state.by_role[Role.ADMIN]) == [0]

    store_with("a").call(script)


@dataclass
class Seat:
    login: Login | None = None
    is_open: bool = True


class Seats(Scripted):
    seats: Table[int, Seat]
    by_name: Index[str | None, int, Seat] = index(
        "seats", attrgetter("login.name"), where=lambda seat: seat.is_open
    )


def test_a_lookup_sees_each_change_on_the_path_to_a_field_and_in_the_condition() -> None:
    def script(state: Seats) -> None:
        seat = state.seats[1] = Seat()
        assert state.by_name[None].count() == 1
        seat.login = Login("a")
        assert state.by_name["a"].count() == 1
        seat.login.name = "b"
        assert state.by_name["b"].count() == 1
        seat.login = None
        assert state.by_name[None].count() == 1
        seat.is_open = False
        assert state.by_name[None].count() == 0

    Store(Seats).call(script)
