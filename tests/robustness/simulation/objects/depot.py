"""The class of the fault runs. The first argument of each command identifies its call."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Any

from raftify import State, Table, command, context, query
from raftify.objects.state.definition import definition_of
from tests.support.states import spend

#: Two executions of a call get different values from it. A run seeds it, so that it is repeatable.
DICE = Random()
_NAMES = ("", "a", "a\0", "ab", "b", "é")


class Overdrawn(Exception):
    pass


@dataclass
class Account:
    balance: int
    notes: list[int] = field(default_factory=list)


class Depot(State):
    accounts: Table[str, Account]
    jobs: Table[tuple[int, int], str]
    count: int = 0

    @command
    def deposit(self, number: int, name: str, amount: int) -> tuple[int, int]:
        account = self.accounts.setdefault(name, Account(0))
        account.balance += amount + DICE.randrange(3)
        return account.balance, len(self.accounts)

    @command(raises=(Overdrawn,))
    def transfer(self, number: int, source: str, target: str, amount: int) -> int:
        self.accounts[source].balance -= amount
        self.count += 1
        self.accounts[target].balance += amount
        if self.accounts[source].balance < 0:
            raise Overdrawn(DICE.getrandbits(32))
        return self.count

    @command
    def push(self, number: int, group: int, name: str) -> list[tuple[tuple[int, int], str]]:
        self.jobs[group, DICE.randrange(100)] = name
        return [*self.jobs.with_prefix(group, reverse=True, limit=2)]

    @command
    def pop(self, number: int) -> tuple[str, int]:
        return self.jobs.pop(next(iter(self.jobs), (0, 0))), len(self.jobs)

    @command
    def drop(self, number: int, group: int) -> int:
        return self.jobs.delete_range((group, DICE.randrange(50)), (group + 1, 20))

    @command
    def sweep(self, number: int, start: str, stop: str) -> list[str]:
        for name, account in self.accounts.scan(start, stop):
            account.notes = [*account.notes[-2:], number]
            if account.balance % 3 == 0:
                del self.accounts[name]
        if DICE.random() < 0.1:
            self.jobs.clear()
        return [*reversed(self.accounts)]

    @command(time_limit=0.15)
    def work(self, number: int) -> int:
        """Exceed the time limit in some executions."""
        self.count += 1
        spend(DICE.choice([0.05, 1.0]))
        return self.count

    @query
    def content(self) -> tuple[int, str]:
        tables = [*self.accounts.items()], len(self.accounts), [*self.jobs.items()], len(self.jobs)
        return context().revision, repr((tables, self.count))


DEPOT = definition_of(Depot)


def draw_call(random: Random) -> tuple[Any, ...]:
    """Return a command, and its arguments after the first one."""
    name, other, group = random.choice(_NAMES), random.choice(_NAMES), random.choice([-1, 0, 255])
    calls = [
        (Depot.deposit, name, 3), (Depot.transfer, name, other, 4), (Depot.push, group, name),
        (Depot.pop,), (Depot.drop, group), (Depot.sweep, name, other), (Depot.work,),
    ]  # fmt: skip
    return random.choices(calls, [10, 12, 12, 5, 4, 4, 1])[0]
