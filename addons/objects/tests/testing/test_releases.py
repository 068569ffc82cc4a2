"""`record_release` and `check_releases` find what a site could not install."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from types import new_class
from typing import Any

import pytest

from addons.objects.tests.testing.shop_releases import Basic, Shop
from addons.objects.tests.testing.shop_releases import Second as WithoutCommands
from raftify import ConfigError
from raftify.testing import CheckFailed
from raftify_objects import Migration, State, StoredAs, Table, command, each
from raftify_objects.state.definition import definition_of
from raftify_objects.testing import check_releases, record_release
from raftify_objects.testing.release_file import RecordedRelease, read_releases

TEXT = """\
{
  "1": {
    "version": 1,
    "classes": ["Bank"],
    "migrations": {},
    "fields": {
      "accounts": {
        "key": {"kind": "str"},
        "types": [
          {"kind": "class", "parts": {"balance": 1}},
          {"kind": "int"}
        ]
      }
    },
    "indexes": {},
    "jobs": {}
  }
}
"""


@dataclass
class Account:
    balance: int


@dataclass
class OpenAccount(Account):
    frozen: bool = False


@dataclass
class FrozenAccount(Account):
    frozen: bool = True


@StoredAs("Shop")
class Second(WithoutCommands):
    @command
    def add(self, item: str) -> None:
        """A timer of `Basic` can need this command."""


def bank(account: type, **options: Any) -> Any:
    hints = {"accounts": Table[str, account]}  # type: ignore[valid-type]
    return new_class("Bank", (State,), options, lambda body: body.update(__annotations__=hints))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "releases.json"
    record_release(Basic, path, "1.0")
    record_release(Second, str(path), "1.1")
    return path


def test_the_text_of_the_file_stays_the_same(tmp_path: Path) -> None:
    record_release(bank(Account), tmp_path / "file", "1")
    assert (tmp_path / "file").read_bytes().decode() == TEXT


def test_the_file_has_the_exact_shape_and_readable_defaults(file: Path) -> None:
    assert read_releases(file)["1.1"] == RecordedRelease.of(definition_of(Second))
    assert '"age": 0' in file.read_text()
    assert '"shown": "2030-01-31"' in file.read_text()


def test_a_name_is_recorded_once(file: Path) -> None:
    before = file.read_bytes()
    record_release(Basic, file, "1.0")
    with pytest.raises(CheckFailed, match="under a new name"):
        record_release(Shop, file, "1.1")
    with pytest.raises(CheckFailed, match="`drafts` is stored, but missing"):
        record_release(Basic, file, "1.2")
    assert file.read_bytes() == before


def test_each_release_gets_its_upgrade_and_its_way_back(file: Path) -> None:
    first, second = check_releases(Second, file)
    assert first == (
        "1.0: builds the index `Second.by_mail`; rollback: only if `lines.discounts` has its "
        "default everywhere and `lines.notes` has its default everywhere and `users` has no value "
        "that only the newer types allow"
    )
    assert second == "1.1: no pause; rollback: always"
    assert check_releases(Shop, file)[1] == (
        "1.1: converts `prices`; removes `drafts`; rollback: never, except with a backup"
    )


def test_a_dropped_unique_index_is_a_condition_of_the_way_back(file: Path) -> None:
    hints = {
        name: hint for name, hint in WithoutCommands.__annotations__.items() if name != "by_mail"
    }
    values = {"__annotations__": hints, "__module__": WithoutCommands.__module__, "rate": 0}
    kind: Any = new_class(
        "Shop", (State,), exec_body=lambda body: body.update(values, add=Second.add)
    )
    assert check_releases(kind, file)[1].endswith("`users(mail) unique` meets no duplicate")


def test_a_changed_default_pauses_the_sites_with_older_records(tmp_path: Path) -> None:
    changed = "the default of `accounts.frozen` changes, and existing records keep their values"
    record_release(bank(OpenAccount), tmp_path / "new" / "young", "2")
    record_release(bank(FrozenAccount), tmp_path / "new" / "young", "2")
    assert check_releases(bank(FrozenAccount), tmp_path / "new" / "young") == [
        f"2: no pause; {changed}; rollback: always"
    ]
    record_release(bank(Account), tmp_path / "old", "1")
    record_release(bank(OpenAccount), tmp_path / "old", "2")
    assert check_releases(bank(FrozenAccount), tmp_path / "old") == [
        "1: no pause; rollback: always",
        f"2: converts `accounts`; {changed}; rollback: always",
    ]


def test_a_site_can_skip_the_release_with_a_default(tmp_path: Path) -> None:
    @dataclass
    class Required(Account):
        frozen: bool

    record_release(bank(Account), tmp_path / "file", "1")
    record_release(bank(OpenAccount), tmp_path / "file", "2")
    with pytest.raises(CheckFailed, match=r"from 1: `accounts.frozen` is new"):
        check_releases(bank(Required), tmp_path / "file")


def test_a_name_that_no_release_has_had_is_a_failure(tmp_path: Path) -> None:
    class Correct(Migration, version=2, drops=("accounts.frozen",)):
        totals: Table[str, int]

    class Mistyped(Migration, version=3, drops=("totals", "accounts.balanse")):
        @each("acounts", optional=True)
        def convert(self, name: str, price: Decimal) -> None: ...

    record_release(bank(Account), tmp_path / "file", "1")
    record_release(bank(OpenAccount), tmp_path / "file", "2")
    with pytest.raises(CheckFailed) as failure:
        check_releases(bank(Account, version=3, migrations=[Correct, Mistyped]), tmp_path / "file")
    assert [line.partition(" in `each`")[0] for line in str(failure.value).splitlines()[1:]] == [
        "- Mistyped names `accounts.balanse`",
        "- Mistyped names `acounts`",
    ]


def test_only_releases_before_the_last_version_can_be_too_old(file: Path) -> None:
    class Squashed(Shop, migrations=[]):
        pass

    with pytest.raises(CheckFailed, match=r"from 1.0, 1.1: .* no migration to version 2"):
        check_releases(Squashed, file)
    record_release(Shop, file, "2.0")
    assert check_releases(Squashed, file)[0] == "1.0: too old; a site must first install version 2"
    with pytest.raises(CheckFailed, match=r"from 2.0: the data has version 2"):
        check_releases(Second, file)


def test_a_renamed_class_is_a_failure(file: Path) -> None:
    @StoredAs("Store")
    class Store(State):
        pass

    with pytest.raises(CheckFailed, match="belongs to the class Shop"):
        check_releases(Store, file)


@pytest.mark.parametrize("text", [None, "", "[]", '{"1": {}}', TEXT.replace('"int"', "5")])
def test_a_missing_or_damaged_file_is_an_error(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "file").write_text(text)
    with pytest.raises(ConfigError, match="record_release"):
        check_releases(Shop, tmp_path / "file")


def test_a_merge_cannot_give_a_shipped_migration_another_version(tmp_path: Path) -> None:
    def release(*names: str) -> Any:
        migrations = [type(name, (Migration,), {}, version=n) for n, name in enumerate(names, 2)]
        return bank(Account, version=1 + len(names), migrations=migrations)

    record_release(release("Cents"), tmp_path / "file", "hotfix")
    with pytest.raises(CheckFailed, match="keeps Cents as version 2"):
        check_releases(release("Other", "Cents"), tmp_path / "file")
    assert check_releases(release("Cents", "Other"), tmp_path / "file")
