"""The class for `test_parity.py`. A child process imports this module, so it has no tests."""

from __future__ import annotations

import contextvars
import decimal
import logging
import sys
import time
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from threading import current_thread, main_thread
from typing import Annotated, Any

from pydantic import Field

from raftify_objects import EffectFailure, State, Table, command, context, effect, query

TENANT = contextvars.ContextVar("tenant", default="none")
LOGGER = logging.getLogger(__name__)


@dataclass
class Account:
    balance: int = 0
    notes: list[str] = field(default_factory=list)


class Overdrawn(ValueError):
    def __init__(self, name: str, missing: int) -> None:
        super().__init__(f"{name} lacks {missing}")
        self.missing = missing


class Refused(Exception):
    pass


def describe_environment() -> str:
    return f"{Decimal('2.665').quantize(Decimal('0.01'))} {Decimal(1000) + 234} {TENANT.get()}"


def spoil_environment() -> None:
    decimal.getcontext().prec = 3
    TENANT.set("spoiled")


@effect
def inspect_on_a_thread() -> str:
    found = describe_environment()
    spoil_environment()
    return found


@effect
async def inspect_in_a_task() -> str:
    found = describe_environment()
    spoil_environment()
    return found


def act_in_an_effect(action: str, account: Account) -> str:
    if action == "raise":
        raise Overdrawn("ann", account.balance)
    if action == "exit":
        sys.exit(3)
    return f"{account} {len(context().key)} {context().due.year}"


@effect(attempts=1)
def act_on_a_thread(action: str, account: Account) -> str:
    return act_in_an_effect(action, account)


@effect(attempts=1)
async def act_in_a_task(action: str, account: Account) -> str:
    return act_in_an_effect(action, account)


# A program would set the rounding for its whole thread. That would change the other tests.
with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):

    class Bank(State):
        accounts: Table[str, Account]
        events: Table[datetime, int]
        expires: datetime | None = None
        stock: Annotated[int, Field(ge=0)] = 0
        count: int = 0
        log: list[str] = []  # noqa: RUF012 - a field

        @command
        def reset(self) -> None:
            self.accounts.clear()
            self.events.clear()
            self.expires = None
            self.count = 0
            self.log = []

        @query
        def contents(self) -> tuple[dict[str, Account], int, list[str]]:
            return dict(self.accounts), self.count, self.log

        @command(raises=(ValueError,))
        def add(self, name: str, amount: int = 1) -> int:
            account = self.accounts.setdefault(name, Account())
            account.balance += amount
            self.count += 1
            LOGGER.debug("added %d", amount)
            if account.balance < 0:
                raise Overdrawn(name, -account.balance)
            return account.balance

        @query(raises=(KeyError,))
        def account(self, name: str) -> Account:
            return self.accounts[name]

        @query
        def echo_in_a_query(self, value: Any) -> Any:
            return value

        @command
        def echo(self, value: Any) -> Any:
            return value

        @command
        def note(self, text: str) -> None:
            self.log.append(text)

        @command
        def start_effects(self, action: str) -> None:
            due = datetime(2020, 1, 1, tzinfo=UTC)
            for each in act_on_a_thread, act_in_a_task:
                context().schedule(due, each, action, Account(2)).then(Bank.note_outcome)

        @command
        def note_outcome(self, outcome: str | EffectFailure) -> None:
            self.log.append(outcome if isinstance(outcome, str) else outcome.error)

        @command(raises=(Refused,))
        def do(self, action: str) -> Any:
            """Run the method `action` as a command. So a new case needs only a plain method."""
            return getattr(self, action)()

        @query(raises=(Refused,))
        def look(self, action: str) -> Any:
            """Run the method `action` as a query."""
            return getattr(self, action)()

        @command(time_limit=0.05)
        def compute(self) -> None:
            self.count += 1
            self.compute_in_a_query()

        @query(time_limit=0.05)
        def compute_in_a_query(self) -> None:
            """Compute until the interruption. A plain instance has none, so end there."""
            is_plain = "pytest" in sys.modules and current_thread() is main_thread()
            end = time.thread_time() + (0.06 if is_plain else 60)
            while time.thread_time() < end:
                pass

        # -- actions ----------------------------------------------------------------------------

        def environment(self) -> str:
            return describe_environment()

        def spoil(self) -> None:
            spoil_environment()

        def schedule_effects(self) -> None:
            for each in (inspect_on_a_thread, inspect_in_a_task) * 2:
                context().schedule(None, each).then(Bank.note)

        def schedule_timer(self) -> None:
            context().schedule(timedelta(), Bank.note, "timer")

        def cancel_timer(self) -> list[bool]:
            context().schedule(timedelta(days=1), Bank.note, "timer").named("later")
            return [context().cancel("later"), context().cancel("later")]

        def call_effect(self) -> None:
            inspect_on_a_thread()

        def divide_by_zero(self) -> float:
            return self.count / 0

        def exit(self) -> None:
            sys.exit(3)

        def stop_iteration(self) -> None:
            next(iter(()))

        def raise_an_object(self) -> None:
            raise Refused(object)

        def raise_much(self) -> None:
            raise Refused(bytes(3 << 20))

        def return_much(self) -> bytes:
            return bytes(3 << 20)

        def return_9_mib(self) -> bytes:
            return bytes(9 << 20)

        def return_table(self) -> object:
            return self.accounts

        def return_object(self) -> object:
            return LOGGER

        def store_wrong_type(self) -> None:
            self.accounts["ann"] = Account("much")  # type: ignore[arg-type]  # the case

        def store_much(self) -> None:
            self.log.append("x" * (3 << 20))

        def misspell(self) -> None:
            self.cuont = 1

        def call_command(self) -> int:
            return self.add("ann")

        def add_rows(self) -> int:
            held = self.accounts["ann"]
            for name, amount in (("ann", -7), ("bob", -1), ("ann", 2)):
                if self.accounts.get(name, Account(0)).balance + amount >= 0:
                    self.add(name, amount)
            return held.balance

        def clear_and_raise(self) -> None:
            self.accounts.clear()
            raise Refused

        def catch_after_clear(self) -> None:
            with suppress(Refused):
                self.do("clear_and_raise")

        def assign(self) -> None:
            with suppress(Exception):
                self.count += 1

        def delete(self) -> None:
            del self.accounts["ann"]

        def change_in_place(self) -> None:
            self.accounts["ann"].notes.append("seen")

        def share(self) -> None:
            self.accounts["bob"] = self.accounts["ann"]

        def share_a_part(self) -> None:
            self.log = self.accounts["ann"].notes

        def copy(self) -> None:
            self.accounts["bob"] = deepcopy(self.accounts["ann"])

        def break_a_limit(self) -> None:
            self.stock -= 1

        def store_aware_key(self) -> None:
            self.events[datetime(2030, 1, 1, tzinfo=UTC)] = 1

        def store_naive_key(self) -> None:
            self.events[datetime.fromisoformat("2030-01-01")] = 1

        def delete_before_naive_bound(self) -> None:
            self.events.delete_range(stop=datetime.fromisoformat("2031-01-01"))

        def count_events(self) -> int:
            return len(self.events)

        def log_in(self) -> None:
            self.expires = context().now + timedelta(milliseconds=50)

        def has_expired(self) -> bool:
            return self.expires is not None and context().now >= self.expires

        def is_due_now(self) -> bool:
            return context().due == context().now
