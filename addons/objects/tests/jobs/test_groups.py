"""The visits of `for_each` store the same in groups as with one transaction for each."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import IntEnum
from functools import cached_property
from random import Random
from typing import Annotated, Any, Literal
from unittest.mock import patch

import pytest
from pydantic import Field

from addons.objects.tests.support.stepper import Notes, Stepper
from raftify_objects import Index, Table, command, context, index
from raftify_objects.jobs.timers import sweeps
from raftify_objects.state.transaction import StateTransaction

SIZE = 12
Action = Callable[[Any, int], object]
#: The code of the visit for each key.
plan: list[Action] = []


class Level(IntEnum):
    HIGH = 7


@dataclass
class Item:
    code: int
    shelf: int
    tags: list[str]
    stock: Annotated[int, Field(ge=0)]


class Depot(Notes):
    items: Table[int, Item]
    by_code: Index[int, int, Item] = index("items", lambda item: item.code, unique=True)
    by_shelf: Index[int, int, Item] = index("items", lambda item: item.shelf)
    total: int = 0

    @cached_property
    def remarks(self) -> list[int]:
        return []

    @command
    def start(self, name: str, args: list[Any]) -> None:
        for key in range(len(plan)):
            self.items[key] = Item(key, 0, [], -1 if plan[key] is repair else 0)
        context().for_each(self.items, getattr(Depot, name), *args).named("job")

    @command
    def visit(self, key: int) -> None:
        result: Any = plan[key](self, key)
        return result  # type: ignore[no-any-return]

    @command
    def share(self, key: int, tags: list[str]) -> None:
        tags.append(str(key))
        self.items[key].tags = tags

    @command
    def limited(self, key: Literal[0, 1, 11]) -> None:
        tag(self, key, key)

    @command
    def broken(self) -> None:
        raise KeyError

    @command
    def summary(self) -> str:
        indexes = [*self.by_code.between().scan()], [*self.by_shelf.between().scan()]
        return repr((self.items.copy(), len(self.items), indexes, self.total, self.notes))


def tag(depot: Depot, key: int, value: object = "") -> None:
    depot.items[key].tags.append(repr(value))


def share_list(depot: Depot, key: int) -> None:
    depot.items[key].tags = depot.items[max(0, key - 1)].tags
    tag(depot, key, key)


def catch_inner(depot: Depot, _key: int) -> None:
    with suppress(KeyError):
        depot.broken()


def catch_all(depot: Depot, _key: int) -> None:
    with suppress(BaseException):
        depot.total += 1


def repair(depot: Depot, key: int) -> None:
    depot.items[key].stock = 0


def reinsert(depot: Depot, key: int) -> None:
    depot.items[key] = replace(depot.items.pop(key), shelf=key)


def schedule(_depot: Depot, key: int) -> None:
    context().schedule(timedelta(days=1), Depot.note, key)


def lower_precision(depot: Depot, key: int) -> None:
    decimal.getcontext().prec -= 1
    tag(depot, key, decimal.getcontext().prec)


OWN_RECORD: list[Action] = [
    tag,
    reinsert,
    lower_precision,
    lambda d, k: d.items.__delitem__(k),
    lambda d, k: setattr(d.items[k], "shelf", Level.HIGH),
    lambda d, k: tag(d, k, (context().now, context().due, context().elapsed)),
]
ACTIONS: list[Action] = [
    *OWN_RECORD,
    share_list,
    catch_inner,
    catch_all,
    schedule,
    lambda d, k: "a result of a wrong type",
    lambda d, k: tag(d, k, d.items.get(k - 1)),
    lambda d, k: tag(d, k, [*d.by_shelf[7].scan(limit=1)]),
    lambda d, k: tag(d, k, (len(d.items), d.total)),
    lambda d, k: tag(d, k, context().cancel("job")),
    lambda d, k: tag(d, k, d.items.pop(k + 1, None)),
    lambda d, k: tag(d, k, d.items.delete_range(k + 1, k + 3)),
    lambda d, k: d.items.update({k + 1: Item(100 + k, 1, [], 0)}),
    lambda d, k: d.items.clear(),
    lambda d, k: setattr(d, "total", Level.HIGH),
    lambda d, k: setattr(d.items[k], "code", k + 1),
    lambda d, k: setattr(d.items[k], "code", -k),
    lambda d, k: setattr(d.items[k], "stock", -1),
    repair,
    lambda d, k: setattr(d.items[k], "tags", None),
]


def started(actions: list[Action], name: str = "visit", *args: object) -> Stepper:
    plan[:] = actions
    leader = Stepper(Depot)
    # A record for `repair` is invalid, as if a release without the limit had stored it.
    with patch.object(StateTransaction, "_check_limits"):
        leader.call(Depot.start, name, [*args])
    return leader


def result_of(leader: Stepper) -> object:
    leader.wait()
    job = leader.jobs.get("job")
    failure = job and (job.error, job.failures, job.sweep)
    return leader.call(Depot.summary), leader.jobs.counts(), failure


def compare(actions: list[Action], name: str = "visit", *args: object) -> None:
    with patch.object(sweeps, "allows_groups", return_value=False):
        expected = result_of(started(actions, name, *args))
    assert result_of(started(actions, name, *args)) == expected


@pytest.mark.parametrize("first", ACTIONS)
def test_each_pair_of_visits_stores_the_same_in_a_group(first: Action) -> None:
    for second in ACTIONS:
        compare([tag, first, second])


@pytest.mark.parametrize("seed", range(20))
def test_random_visits_store_the_same_in_groups(seed: int) -> None:
    compare(Random(seed).choices(OWN_RECORD * 10 + ACTIONS, k=30))


def test_each_visit_gets_its_own_list_and_a_checked_key() -> None:
    compare([tag] * SIZE, "share", ["a"])
    compare([tag] * SIZE, "limited")


def test_each_visit_has_its_own_cached_properties() -> None:
    def remark(depot: Depot, key: int) -> None:
        depot.remarks.append(key)
        tag(depot, key, depot.remarks)

    compare([remark] * SIZE)


def test_visits_that_read_the_revision_get_different_ones() -> None:
    seen: list[int] = []
    started([tag] * 6 + [lambda d, k: seen.append(context().revision)] * 6).wait()
    assert seen == [*range(seen[0], seen[0] + 6)]


@pytest.mark.parametrize("action", OWN_RECORD)
def test_visits_of_their_own_records_share_transactions(action: Action) -> None:
    leader = started([action] * 200)
    leader.wait()
    assert leader.jobs.counts() == (0, 0)
    assert leader.context().revision < 15


def test_a_group_ends_with_the_time_of_its_step() -> None:
    seen: list[int] = []
    leader = started([lambda d, k: seen.append(k)] * SIZE)
    leader.clock = lambda: 0.01 * len(seen)
    [job] = leader.claim().jobs
    leader.run_timer(job)
    assert seen == [0, 1, 2]


def test_a_group_above_the_size_of_a_command_is_split() -> None:
    leader = started([tag] + [lambda d, k: tag(d, k, "x" * 800_000)] * 4)
    leader.wait()
    assert leader.jobs.counts() == (0, 0)
    assert sum(map(len, leader.stored(b"items").values())) // 800_000 == 4


def test_a_group_does_not_exceed_the_quota() -> None:
    leader = started([lambda d, k: None] * 3 + [lambda d, k: tag(d, k, "x" * 1000)] * 2)
    leader.available_bytes = 1800
    leader.wait()
    sweep = leader.job("job").sweep
    assert sweep is not None
    assert sweep.visited == 4
