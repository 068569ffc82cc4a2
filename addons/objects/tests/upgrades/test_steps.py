"""An upgrade that is interrupted, continued, discarded, read and restored at each step."""

from __future__ import annotations

import sys
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import CONTEXT, Site
from addons.objects.tests.upgrades.shops import (
    ExactPrices,
    NumberedUsers,
    SecondShop,
    Shop,
    ThirdShop,
    contents,
    first_site,
    release,
    third_contents,
)
from raftify.errors import ShapeMismatch, Upgrading
from raftify_objects import Migration, Table, each
from raftify_objects.errors import UpgradeRefused
from raftify_objects.shapes.shape import Shape
from raftify_objects.state.definition import definition_of
from raftify_objects.store.overlay import Overlay
from raftify_objects.store.records import COUNT, MAX_KEY_BYTES, PROGRESS, SHAPE
from raftify_objects.upgrades.staging import is_staged
from raftify_objects.upgrades.steps import Upgrade


def of_upgrade(site: Site) -> list[bytes]:
    return [k for k in site.records() if is_staged(k.removeprefix(COUNT)) or k == PROGRESS]


def test_a_site_that_skips_a_release_gets_the_same_records() -> None:
    skipping, other = first_site(), first_site()
    skipping.install(ThirdShop)
    other.install(SecondShop)
    other.install(ThirdShop)
    assert skipping.read(contents) == third_contents()
    assert skipping.records() == other.records()
    assert not of_upgrade(skipping)
    assert not skipping.install(ThirdShop)


def test_a_new_site_runs_no_migration() -> None:
    assert Site(ThirdShop).read(lambda shop: shop.last_id) == 0


@pytest.mark.slow
def test_an_upgrade_ends_although_each_step_has_another_leader() -> None:
    site = first_site()
    count = len(first_site().install(ThirdShop))
    for term in range(count):
        next(site.steps(ThirdShop, str(term)))
    assert not site.install(ThirdShop)
    assert site.read(contents) == third_contents()


@pytest.mark.slow
def test_a_backup_of_each_step_gives_the_right_data_or_a_refusal() -> None:
    site = first_site(3)
    before = site.records()
    second = first_site(3)
    second.install(SecondShop)
    has_switched = False
    for step in site.steps(ThirdShop):
        has_switched |= step.is_switch
        for kind, expected in (Shop, before), (SecondShop, second.records()):
            restored = site.copy()
            if has_switched:
                with pytest.raises(UpgradeRefused, match="restore a backup"):
                    restored.install(kind)
                assert restored.read(contents, ThirdShop) == third_contents(3)  # it has moved all
            else:
                restored.install(kind)
                assert restored.records() == expected


def test_a_read_at_each_step_is_right_or_raises() -> None:
    site = first_site()
    old = site.read(contents)
    has_switched = False
    for step in site.steps(ThirdShop):
        has_switched |= step.is_switch
        if has_switched:
            with pytest.raises(ShapeMismatch):
                site.read(contents, Shop)
        else:
            assert site.read(contents, Shop) == old
        moves = Shape.decode(site.records()[SHAPE]).moves
        for name, expected in third_contents().items():

            def value(shop: Any, name: str = name) -> object:
                try:
                    found = getattr(shop, name)
                except Upgrading:
                    return "the code has caught the error"
                return (len(found), dict(found)) if isinstance(found, Table) else found

            if name == "notes" or (has_switched and name not in moves):
                assert site.read(value, ThirdShop) == expected
            else:
                with pytest.raises(Upgrading, match=name):
                    site.read(value, ThirdShop)


def test_a_record_that_the_old_release_deletes_stays_deleted() -> None:
    site = first_site()
    assert len([*islice(site.steps(ThirdShop), 8)]) == 8
    site.install(Shop)
    assert not of_upgrade(site)
    site.edit(lambda shop: shop.users.pop("u0"))
    site.install(ThirdShop)
    assert site.read(lambda shop: shop.users[1]) == "u1"


def test_a_release_without_the_first_migration_is_refused() -> None:
    site = first_site()
    before = site.records()
    with pytest.raises(UpgradeRefused, match="no migration to version 2"):
        site.install(release(NumberedUsers))
    assert site.records() == before


def test_a_failure_at_the_last_key_changes_no_record(caplog: pytest.LogCaptureFixture) -> None:
    site = first_site()
    site.edit(lambda shop: setattr(shop.users["u4"], "city", "bad and private"))
    before = site.records()
    with pytest.raises(UpgradeRefused) as refusal:
        site.install(ThirdShop)
    message = str(refusal.value)
    assert "Correct that record with the release that ran last" in message
    assert (
        "NumberedUsers.split has failed at the key 'u4': it raised ValueError (at shops" in message
    )
    assert "private" not in message
    assert isinstance(refusal.value.__cause__, ValueError)
    assert "raise ValueError(old.city)" in caplog.text
    site.install(Shop)
    assert site.records() == before


def test_the_progress_names_the_pass_and_the_records() -> None:
    texts = [step.progress for step in first_site().install(SecondShop)]
    assert "pass 4 of 6, the migration ExactPrices.convert: 4 of 5 records" in texts


def test_few_records_need_one_entry() -> None:
    view = Overlay(first_site().store.reader())
    upgrade = Upgrade(definition_of(ThirdShop), lambda: 0.0)
    assert upgrade.next_steps(view, CONTEXT, "")
    assert upgrade.next_step(view, CONTEXT) is None


def test_a_copy_is_deleted_when_no_pass_needs_it() -> None:
    site = first_site()
    for step in site.steps(ThirdShop):
        if "NumberedUsers.finish" in step.progress:
            assert sum(b"city" in site.records()[key] for key in of_upgrade(site)) == 0
            return
    pytest.fail("`finish` has not run")


@pytest.mark.parametrize("name", ["t", "tt", "a_long_name"])
@pytest.mark.parametrize("excess", [0, 1])
def test_the_same_keys_fit_into_a_table_and_into_its_copy(name: str, excess: int) -> None:
    hints: dict[str, Any] = {name: Table[str, int]}
    old = release(**hints)
    field = definition_of(old).fields[name]
    assert field.key is not None
    longest = "k" * (MAX_KEY_BYTES - len(field.prefix) - len(field.key.pack("")))

    @each(name)
    def convert(self: Any, key: str, value: int) -> None:
        getattr(self, name)[key + "k" * excess] = value

    body = {"__annotations__": hints, "convert": convert}
    new = release(type("Longer", (Migration,), body, version=2), **hints)
    site = Site(old)
    site.edit(lambda shop: getattr(shop, name).update({longest: 1}))
    if excess:
        with pytest.raises(UpgradeRefused, match="at the key 'kkk"):
            site.install(new)
    else:
        site.install(new)
        assert site.read(contents) == {name: (1, {longest: 1})}


_MIGRATION = """
from raftify_objects import Migration, Table, each
from scale_of_prices import scale

class Scale(Migration, version=2):
    prices: Table[int, int]

    @each("prices")
    def convert(self, key: int, price: int) -> None:
        self.prices[key] = scale(price)
"""


def test_only_the_same_code_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def load(directory: str, factor: int) -> Any:
        (folder := tmp_path / directory).mkdir()
        (folder / "scale_of_prices.py").write_text(f"def scale(price): return price * {factor}")
        (folder / "scale_migration.py").write_text(_MIGRATION)
        monkeypatch.syspath_prepend(folder)
        kind = release(__import__("scale_migration").Scale, prices=Table[int, int])
        del sys.modules["scale_migration"], sys.modules["scale_of_prices"]
        return kind

    site = Site(release(prices=Table[int, int]))
    site.edit(lambda shop: shop.prices.update(dict.fromkeys(range(6), 1)))
    assert len([*islice(site.steps(load("first", 10), "1"), 2)]) == 2
    assert "4 of 6" in next(site.steps(load("other machine", 10), "2")).progress
    site.install(load("corrected", 100), "3")
    assert site.read(lambda shop: set(shop.prices.values())) == {100}


def test_unknown_code_continues_only_in_its_term() -> None:
    class Local(Migration, version=2):
        notes: Table[int, str]

        def finish(self) -> None:
            self.notes[1] = "new"

    assert ExactPrices._raftify_code
    new = release(Local, notes=Table[int, str])
    site = Site(release(notes=Table[int, str]))
    next(site.steps(new, "1"))
    assert "pass 2" in next(site.steps(new, "1")).progress
    assert "unfinished" in next(site.steps(new, "2")).progress
