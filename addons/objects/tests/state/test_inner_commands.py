"""An inner command is a part of the outer transaction, and its exception ends that transaction."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from addons.objects.tests.support.stores import Scripted, Store
from raftify_objects import CommandFailed, command, context, query


class Stock(Scripted):
    counts: dict[int, list[int]] = {}  # noqa: RUF012 - a default is copied
    attempts: int = 0

    def take_plainly(self, item: int) -> None:
        self.attempts += 1
        self.counts[item].append(1)

    @command(raises=(KeyError,))
    def take(self, item: int) -> None:
        self.take_plainly(item)

    @command(raises=(KeyError,))
    def take_all(self, items: list[int]) -> None:
        for item in items:
            with suppress(KeyError):
                self.take(item)

    @command(internal=True)
    def evaluate(self, code: str) -> None:
        context().schedule(timedelta(1), Stock.evaluate, "")
        exec(code, {"s": self, "code": code})

    @query
    def taken(self, item: int) -> int:
        return len(self.counts[item])


@pytest.mark.parametrize("size", [10, 600])
def test_a_command_that_catches_the_exception_of_an_inner_one_fails(size: int) -> None:
    stock = Stock()
    stock.counts = {item: [] for item in range(size)}
    advice = r"KeyError from the command Stock\.take,.*before the call.*each item.*without @command"
    with pytest.raises(CommandFailed, match=advice) as caught:
        stock.take_all([*range(size), -1, 0])
    assert isinstance(caught.value.__cause__, KeyError)
    assert (stock.attempts, stock.taken(0)) == (0, 0)

    stock.take_all([*range(size)])
    assert (stock.attempts, stock.taken(0)) == (size, 1)


@pytest.mark.parametrize(
    "code",
    [
        "s.take_all([1])",
        "next(map(s.evaluate, ['raise StopIteration']), None)",
        "with suppress(SystemExit): s.evaluate('raise SystemExit')",
        "with suppress(RecursionError): s.evaluate('s.evaluate(code)')",
    ],
)
def test_no_way_of_catching_stores_a_record_or_a_job(code: str) -> None:
    store = Store(Stock)
    with pytest.raises(CommandFailed, match="it has caught"):
        store.execute(code, suppress=suppress)
    assert store.outcome.changes is None
    assert not store.outcome.is_final


def test_a_command_can_translate_the_exception_of_its_base_class() -> None:
    class Shop(Stock):
        @command(raises=(ValueError,))
        def take(self, item: int) -> None:
            try:
                super().take(item)
            except KeyError:
                raise ValueError("unknown item") from None

    shop = Shop()
    shop.counts[1] = []
    shop.take(1)
    with pytest.raises(ValueError, match="unknown item"):
        shop.take(2)
    assert shop.attempts == 1


def test_a_command_can_catch_the_exception_of_a_query_or_a_plain_method() -> None:
    def script(stock: Stock) -> None:
        with pytest.raises(KeyError):
            stock.taken(1)
        with pytest.raises(KeyError):
            stock.take_plainly(1)

    store = Store(Stock)
    store.call(script)
    assert store.read(lambda stock: stock.attempts) == 1
