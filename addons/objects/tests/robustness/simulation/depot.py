"""The class of the fault runs. The first argument of each command identifies its call."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import Any, NamedTuple

from addons.objects.tests.robustness.simulation.job_audit import JobAudit
from addons.objects.tests.support.states import spend
from raftify_objects import EffectFailure, Locks, StoredAs, Table, command, context, effect, query
from raftify_objects.state.definition import definition_of

#: Two executions of a call get different values from it. A run seeds it, so that it is repeatable.
DICE = Random()
_NAMES = ("", "a", "a\0", "ab", "b", "é")
#: Seconds for one attempt of `print_letter`.
PRINT_TIMEOUT = 4.0


class Outside:
    """Is not replicated. Commands and effects tell the `audit` of the current run what they do."""

    audit: JobAudit


class Overdrawn(Exception):
    pass


@dataclass
class Account:
    balance: int
    notes: list[int] = field(default_factory=list)


class Update(NamedTuple):
    """The value of a counter, and the token of the holder that has stored it."""

    value: int
    token: int


@effect(attempts=2, concurrency=2)
def write_letter(token: int) -> int:
    result = Outside.audit.on_effect(token, context().key, context().revision)
    if DICE.random() < 0.3:
        raise ConnectionError
    return result


@effect(attempts=3, timeout=0.5, concurrency=3)
async def send_letter(token: int) -> int:
    result = write_letter(token)
    await asyncio.sleep(DICE.choice([0, 0.01, 0.3, 0.3, 1]))
    return result


@effect(workers=True, attempts=4, timeout=PRINT_TIMEOUT, concurrency=2)
async def print_letter(token: int) -> int:
    result = write_letter(token)
    await asyncio.sleep(DICE.choice([0, 0.1, 0.6, 1.5, 1.5]))
    return result


class Depot(Locks):
    """Each command of the jobs changes `count`, so that the log shows whether it took effect."""

    accounts: Table[str, Account]
    jobs: Table[tuple[int, int], str]
    #: By the name of the lock that protects it.
    counters: Table[str, Update]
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

    @command(raises=(Overdrawn,))
    def plan(self, number: int, kind: str, delay: float | None, name: str) -> None:
        """Schedule a job. Its token identifies this execution."""
        self.count += 1
        token, when = DICE.getrandbits(48), None if delay is None else timedelta(seconds=delay)
        letters = {"send": send_letter, "write": write_letter, "print": print_letter}
        letter: Any = letters.get(kind)
        timer: Any = getattr(type(self), kind, Depot.ring)
        job = (
            context().schedule(when, timer, token)
            if letter is None
            else context().schedule(when, letter, token).then(Depot.delivered, token)
        )
        if name:
            job.named(name)
        if kind == "hang":  # a second timer of this command, which the same claim takes
            context().schedule(when, timer, token + 1)
            Outside.audit.note(JobAudit.scheduled, token + 1, "", delay)
        Outside.audit.note(JobAudit.scheduled, token, name, delay)
        if DICE.random() < 0.1:
            raise Overdrawn(token)

    @command
    def cancel(self, number: int, name: str) -> None:
        self.count += 1
        force = number % 3 == 0
        Outside.audit.note(JobAudit.cancelled, name, force, context().cancel(name, force=force))

    @command
    def ring(self, token: int) -> None:
        self.count += 1
        Outside.audit.note(JobAudit.ran, token, None)
        if DICE.random() < 0.2:
            self.plan(0, "ring", DICE.choice([None, 0.1]), DICE.choice(_NAMES))

    @command(time_limit=0.15)
    def hang(self, token: int) -> None:
        """Exceed the time limit in most executions."""
        self.ring(token)
        spend(DICE.choice([0.05, 1.0, 1.0]))

    @command
    def delivered(self, outcome: int | EffectFailure, token: int) -> None:
        self.count += 1
        Outside.audit.note(JobAudit.ran, token, outcome)

    @command(every=timedelta(seconds=0.7))
    def tick(self) -> None:
        self.count += 1
        Outside.audit.note(JobAudit.ticked)

    @command
    def once(self, key: int) -> int:
        """Its callers use an idempotency key."""
        self.count += 1
        Outside.audit.note(JobAudit.used_key, key, result := DICE.getrandbits(32))
        return result

    @command
    def increase(self, number: int, name: str, update: Update) -> None:
        """It compares nothing, so only the lock prevents a lost update."""
        self.counters[name] = update

    @query
    def counter(self, name: str) -> int:
        return self.counters.get(name, Update(0, 0)).value

    @query
    def content(self) -> tuple[int, str]:
        tables = [*self.accounts.items()], len(self.accounts), [*self.jobs.items()], len(self.jobs)
        return context().revision, repr((tables, self.count))


@StoredAs("Depot")  # the name is part of the shape, and both releases need the same shape
class NewDepot(Depot):
    """The next release. A leader with the old one cannot run the timers of `chime`."""

    @command
    def chime(self, token: int) -> None:
        self.ring(token)


DEPOT = definition_of(Depot)


def draw_call(random: Random) -> tuple[Any, ...]:
    """Return a command, and its arguments after the first one."""
    name, other, group = random.choice(_NAMES), random.choice(_NAMES), random.choice([-1, 0, 255])
    kind = random.choices(["ring", "chime", "hang", "send", "write"], [10, 4, 1, 8, 4])[0]
    delay = random.choice([None, 0.0, 0.005, 0.1, 0.5, 2.0])
    calls = [
        (Depot.deposit, name, 3), (Depot.transfer, name, other, 4), (Depot.push, group, name),
        (Depot.pop,), (Depot.drop, group), (Depot.sweep, name, other), (Depot.work,),
        (Depot.plan, kind, delay, random.choice(["", name, kind])), (Depot.cancel, name or "a"),
    ]  # fmt: skip
    return random.choices(calls, [10, 12, 12, 5, 4, 4, 1, 16, 3])[0]
