"""`StateMachineSuite` fails for a release that changes a recorded version."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftify.testing import StateMachineSuite
from tests.support.releases.ledger import AsyncLedger, Book, Book2, CheckedLedger, Ledger

pytestmark = pytest.mark.slow


Failed = pytest.fail.Exception


def check(folder: Path, make: Callable[[], Ledger], kind: Any = Book) -> None:
    class Suite(StateMachineSuite):
        recordings = folder / "recordings"

        def make(self) -> Ledger:
            return make()

        def entries(self) -> list[Any]:
            return [kind("a", 5), kind("b", 90)]

    Suite().test_recorded_versions_are_unchanged()


def record(folder: Path, make: Callable[[], Ledger], kind: Any = Book) -> None:
    with pytest.raises(Failed, match="is new"):
        check(folder, make, kind)
    check(folder, make, kind)


@pytest.mark.parametrize("style", [CheckedLedger, AsyncLedger])
def test_declared_releases_pass(tmp_path: Path, style: type[Ledger]) -> None:
    record(tmp_path, partial(style, "old"))
    record(tmp_path, partial(style, "declared"), Book2)
    record(tmp_path, partial(style, "cleanup"), Book2)
    assert len([*tmp_path.glob("recordings/*")]) == 3


class WithLimit(CheckedLedger):
    def book(self, key: str, amount: int) -> list[int]:
        CheckedLedger("forgot").book(key, amount)
        return super().book(key, amount)


class Forgetful(CheckedLedger):
    def restore(self, data: bytes) -> None:
        self.set_rows({})


class WithOtherFormat(CheckedLedger):
    def restore(self, data: bytes) -> None:
        raise KeyError("rows")


class WithNewClass(CheckedLedger):
    def __init__(self, release: str) -> None:
        super().__init__(release)
        self.entry_type = Book | Book2


@pytest.mark.parametrize(
    ("kind", "release", "change"),
    [
        (CheckedLedger, "forgot", r'"a".* another state:\n.*"a": 5.*\n.*"a": 4'),
        (CheckedLedger, "harmless", "another digest"),
        (WithLimit, "old", '"b".* now rejected'),
        (Forgetful, "old", "`restore` gives another state"),
        (WithOtherFormat, "old", "raises KeyError"),
        (WithNewClass, "old", "entry classes differ"),
    ],
)
def test_a_forgotten_version_fails_with_the_change_and_the_remedy(
    tmp_path: Path, kind: type[Ledger], release: str, change: str
) -> None:
    record(tmp_path, partial(CheckedLedger, "old"))
    with pytest.raises(Failed, match=change) as failed:
        check(tmp_path, partial(kind, release))
    assert "machine_version = 2" in str(failed.value)
    assert "if self.cluster_version < 2:" in str(failed.value)


def test_a_new_version_must_keep_the_old_behaviour(tmp_path: Path) -> None:
    record(tmp_path, partial(CheckedLedger, "old"))
    with pytest.raises(Failed, match="changed version 1"):
        check(tmp_path, partial(WithLimit, "declared"))


def test_migrate_runs_on_the_recorded_state(tmp_path: Path) -> None:
    class Broken(CheckedLedger):
        def migrate(self) -> None:
            raise KeyError(*self.rows())

    record(tmp_path, partial(CheckedLedger, "old"))
    with pytest.raises(KeyError, match="'a', 'b'"):
        check(tmp_path, partial(Broken, "declared"))


def test_a_changed_migrate_fails(tmp_path: Path) -> None:
    class Other(CheckedLedger):
        def migrate(self) -> None:
            pass

    record(tmp_path, partial(CheckedLedger, "old"))
    record(tmp_path, partial(CheckedLedger, "declared"))
    with pytest.raises(Failed, match="`migrate` gives another state"):
        check(tmp_path, partial(Other, "declared"))
