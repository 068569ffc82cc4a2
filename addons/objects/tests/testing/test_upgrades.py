"""`upgraded` and `MemoryCluster.upgrade` run the upgrade of a real cluster."""

from __future__ import annotations

import time
from datetime import timedelta
from decimal import Decimal
from typing import Annotated

import pytest

from addons.objects.tests.testing.shop_releases import First, FirstUser, More, Second, Shop, User
from raftify import ConfigError
from raftify_objects import (
    Migration,
    NotUnique,
    State,
    StoredAs,
    Table,
    UpgradeRefused,
    command,
    context,
    each,
)
from raftify_objects.state.definition import definition_of
from raftify_objects.store.records import SHAPE
from raftify_objects.store.replica import Replica
from raftify_objects.testing import Clock, MemoryCluster, upgraded
from raftify_objects.upgrades.plan import Plan
from raftify_objects.upgrades.way_back import way_back


def test_the_records_are_converted_and_indexed() -> None:
    old = First()
    old.prices["tea"] = 1.1
    old.users[1] = FirstUser("a@b")
    shop = upgraded(old, Shop)
    assert dict(shop.prices) == {"tea": Decimal("1.1")}
    assert shop.by_mail["a@b"].first() == (1, User("a@b"))
    assert shop.rate == 7
    assert dict(old.prices) == {"tea": 1.1}


def test_the_copy_of_the_old_class_can_have_any_name() -> None:
    class ShopV1(State):
        prices: Table[str, float]

    old = ShopV1()
    old.prices["tea"] = 0.5
    assert upgraded(old, Shop).prices["tea"] == Decimal("0.5")


def test_an_index_of_the_old_instance_continues() -> None:
    old = Second()
    old.users[1] = User("a@b")
    shop = upgraded(old, Shop)
    with pytest.raises(NotUnique):  # noqa: PT012 - the next call stores a direct change
        shop.users[2] = User("a@b")
        shop.count()


def test_a_refusal_has_the_key_and_the_cause() -> None:
    old = First()
    old.prices["tea"] = -1.0
    with pytest.raises(UpgradeRefused, match="at the key 'tea'") as refusal:
        upgraded(old, Shop)
    assert type(refusal.value.__cause__) is ValueError
    old.users.update({1: FirstUser("a@b"), 2: FirstUser("a@b")})
    with pytest.raises(UpgradeRefused, match="unique index"):
        upgraded(old, Second)


@pytest.mark.parametrize("optional", [False, True])
@pytest.mark.parametrize("source", ["pricez", "costs", "fees"])
def test_a_missing_source_is_refused_unless_it_is_optional(source: str, optional: bool) -> None:
    class Cents(Migration, version=2):
        costs: Annotated[Table[str, float], StoredAs("prices")]

        @each(source, optional=optional)
        def convert(self, item: str, price: float) -> None:
            self.costs[item] = price * 100

    class InCents(First, version=2, migrations=[Cents]):
        pass

    if optional:
        upgraded(First(), InCents)
    else:
        with pytest.raises(UpgradeRefused, match="optional=True"):
            upgraded(First(), InCents)


def test_a_rollback_keeps_the_newer_fields_or_is_refused() -> None:
    new = Second()
    new.users.update({1: User("a", age=5), 2: User("b", age=6)})
    new.drafts[1] = "text"
    old = upgraded(new, First)
    old.rename(1, "c")
    old.users[2].mail = "d"
    again = upgraded(old, Second)
    assert dict(again.users) == {1: User("c", age=5), 2: User("d", age=6)}
    assert (again.drafts[1], again.by_mail["a"].first()) == ("text", None)
    again.users[1].kind = More.B
    with pytest.raises(UpgradeRefused, match="at the key 1"):
        upgraded(again, First)


def test_the_way_back_to_a_release_after_a_rollback_is_not_certain() -> None:
    definition = definition_of(Second)
    shape = upgraded(Second(), First)._raftify_transaction.view.get(SHAPE)
    assert way_back(definition, Plan(definition, shape)).kind == "conditional"


def test_the_waiting_jobs_are_checked_and_continue_with_the_clock() -> None:
    class Empty(Migration, version=2):
        pass

    class Forgetful(Second, version=2, migrations=[Empty]):
        pass

    old = First()
    clock = Clock(old)
    old.add_later("tea")
    shop = upgraded(old, Shop)
    clock.advance(60)
    assert (dict(shop.prices), dict(old.prices)) == ({"tea": Decimal(2)}, {})
    with pytest.raises(UpgradeRefused, match="needs the command `add`"):
        upgraded(old, Forgetful)


@StoredAs("Reminders")
class ByName(State):
    reminded: Table[str, bool]

    @command
    def plan(self, name: str) -> None:
        context().schedule(timedelta(seconds=60), ByName.remind, name)

    @command
    def remind(self, name: str) -> None:
        self.reminded[name] = True


@StoredAs("Reminders")
class ByNumber(State):
    reminded: Table[str, bool]

    @command
    def remind(self, name: int) -> None:
        self.reminded[str(name)] = True


HELD = r"holds waiting jobs \(1\), because each has arguments that `remind` does not accept"


@pytest.mark.filterwarnings("error")
def test_a_removed_periodic_command_causes_no_warning() -> None:
    @StoredAs("Reminders")
    class Tidy(ByName):
        @command(every=timedelta(hours=1))
        def tidy(self) -> None:
            raise OSError("its job now waits for a retry")

    old = Tidy()
    with pytest.raises(OSError, match="waits for a retry"):
        Clock(old).advance(3600)
    upgraded(old, ByName)


def test_a_held_job_causes_a_warning_and_runs_under_the_next_release() -> None:
    old = ByName()
    clock = Clock(old)
    old.plan("ann")
    with pytest.warns(UserWarning, match=HELD) as caught:
        changed = upgraded(old, ByNumber)
    assert [warning.filename for warning in caught] == [__file__]
    assert "a renamed parameter needs `StoredAs`" in str(caught[0].message)
    clock.advance(60)
    assert not changed.reminded
    corrected = upgraded(changed, ByName)
    clock.advance(0)
    assert list(corrected.reminded) == ["ann"]


async def test_a_memory_cluster_warns_about_a_held_job_and_runs_it_later() -> None:
    with MemoryCluster() as cluster:
        node = cluster.node(ByName)
        await node.call(ByName.plan, "ann")
        with pytest.warns(UserWarning, match=HELD) as caught:
            cluster.upgrade(ByNumber)
        assert [warning.filename for warning in caught] == [__file__]
        cluster.clock.advance(60)
        cluster.upgrade(ByName)
        cluster.clock.advance(0)
        assert await node.read(lambda state: list(state.reminded)) == ["ann"]


async def test_a_memory_cluster_checks_the_last_write_of_a_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client gets its result before `apply`, which is slow here."""
    apply = Replica.apply

    def apply_slowly(replica: Replica, data: bytes) -> bytes:
        time.sleep(0.03)
        return apply(replica, data)

    monkeypatch.setattr(Replica, "apply", apply_slowly)
    with MemoryCluster() as cluster:
        old = cluster.client(First)
        await old.call(First.rename, 1, "a@b")
        (driver,) = cluster.clock._drivers
        assert driver.revision() == 1
        await old.call(First.rename, 2, "a@b")
        with pytest.raises(UpgradeRefused, match="unique index"):
            cluster.upgrade(Second)


async def test_a_memory_cluster_changes_its_release() -> None:
    with MemoryCluster() as cluster:
        with pytest.raises(ConfigError, match="no member runs"):
            cluster.upgrade(Shop)
        old = cluster.client(First)
        await old.call(First.add, "tea")
        await old.call(First.add_later, "rice")
        with pytest.warns(UserWarning, match="needs the command `add`"):
            cluster.upgrade(Second)
        cluster.upgrade(First)
        cluster.clock.advance(30)
        cluster.upgrade(Shop)
        with pytest.raises(UpgradeRefused, match="restore a backup"):
            cluster.upgrade(First)
        await old.call(First.add, "salt")
        cluster.clock.advance(29)
        assert await old.read(First.count) == 2
        cluster.clock.advance(1)
        prices = await cluster.node(Shop).read(lambda shop: dict(shop.prices))
        assert prices == {"tea": Decimal("1.1"), "rice": 2, "salt": 2}
