"""`check_releases` finds a release that cannot run the waiting jobs of an earlier one."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest

from addons.objects.tests.server.imports import list_modules
from raftify.testing import CheckFailed
from raftify_objects import (
    Locks,
    Migration,
    State,
    StoredAs,
    UpgradeRefused,
    command,
    context,
    effect,
)
from raftify_objects.state.jobs.effects import EFFECTS
from raftify_objects.testing import check_releases, record_release, upgraded


@effect
def mail_invoice(order: int) -> None: ...


@StoredAs("Desk")
class Base(State):
    @command
    def place(self, order: int) -> None:
        context().schedule(None, Old.expire, order).named(f"expire-{order}")
        context().schedule(None, mail_invoice, order)


@StoredAs("Desk")
class Old(Base):
    @command
    def expire(self, order: int) -> None: ...


class Empty(Migration, version=2):
    pass


class Removed(Base, version=2, migrations=[Empty]):
    pass


class OtherType(Base, version=2, migrations=[Empty]):
    @command
    def expire(self, order: str) -> None: ...


class Required(Base, version=2, migrations=[Empty]):
    @command
    def expire(self, order: int, reason: str) -> None: ...


class Fewer(Base, version=2, migrations=[Empty]):
    @command
    def expire(self) -> None: ...


class Wider(Base, version=2, migrations=[Empty]):
    @command
    def expire(self, order: int | str, reason: str = "") -> None: ...


@pytest.fixture
def file(tmp_path: Path) -> Path:
    record_release(Old, tmp_path / "file", "1.0")
    return tmp_path / "file"


def advice(kind: type[State], file: Path) -> str:
    return "\n".join(line for line in check_releases(kind, file) if line.startswith("advice: "))


def with_jobs() -> Old:
    old = Old()
    old.place(17)
    return old


def test_only_the_effects_in_the_package_of_the_class_are_recorded(file: Path) -> None:
    jobs = json.loads(file.read_text())["1.0"]["jobs"]
    assert "effect mail_invoice" in jobs
    assert f"effect {list_modules.__name__}" not in jobs  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("kind", "problem"),
    [
        (Removed, "the command `expire`, which is missing"),
        (OtherType, "`expire.order`"),
        (Required, "`expire.reason`"),
        (Fewer, "`expire.order`"),
    ],
)
def test_a_changed_command_is_advice_because_a_site_can_have_its_job(
    file: Path, kind: type[State], problem: str
) -> None:
    with pytest.raises(UpgradeRefused, match="the waiting job"):
        upgraded(with_jobs(), kind)
    assert problem in advice(kind, file)


def test_wider_parameters_pass(file: Path) -> None:
    upgraded(with_jobs(), Wider)
    assert not advice(Wider, file)


def test_a_missing_effect_fails(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(EFFECTS, "mail_invoice")
    with pytest.raises(CheckFailed, match="the effect `mail_invoice`, which is missing"):
        check_releases(Wider, file)


def test_a_job_can_outlive_the_migration_of_its_release(file: Path) -> None:
    @StoredAs("Wider")
    class Squashed(Base, version=2):
        pass

    record_release(Wider, file, "2.0")
    assert "from 1.0, 2.0: a waiting job" in advice(Squashed, file)


def test_a_function_can_go_after_its_entry_in_the_file(file: Path) -> None:
    assert "`expire`" in advice(Base, file)
    releases = json.loads(file.read_text())
    del releases["1.0"]["jobs"]["command expire"]
    file.write_text(json.dumps(releases))
    assert not advice(Base, file)


def test_a_second_record_of_a_release_cannot_have_further_jobs(tmp_path: Path) -> None:
    record_release(Base, tmp_path / "file", "1.0")
    record_release(Base, tmp_path / "file", "1.0")
    with pytest.raises(CheckFailed, match="under a new name"):
        record_release(Old, tmp_path / "file", "1.0")


class Steps(Locks):
    @command
    def begin(self, step: str) -> None:
        context().schedule(None, STEPS[step])

    @command
    def ship(self) -> None: ...

    @command(every=timedelta(hours=1))
    def tidy(self) -> None: ...


STEPS = {"paid": Steps.ship}


def test_each_command_is_recorded_except_those_of_locks(tmp_path: Path) -> None:
    record_release(Steps, tmp_path / "file", "1.0")
    jobs = json.loads((tmp_path / "file").read_text())["1.0"]["jobs"]
    commands = [label for label in jobs if label.startswith("command ")]
    assert commands == ["command begin", "command ship", "command tidy"]
