"""A class that needs only raftify, so that it also runs with another Python version."""

from __future__ import annotations

import os
import sys

from raftify_objects import State, Table, command, context, query


class Ledger(State):
    accounts: Table[str, int]
    #: How often each transfer took effect.
    transfers: Table[str, int]
    sums: Table[int, float]

    @command
    def processes(self) -> tuple[int, int]:
        return os.getpid(), os.getppid()

    @query
    def position(self) -> tuple[int, int]:
        return os.getpid(), context().revision

    @command
    def open(self, account: str, balance: int) -> None:
        self.accounts[account] = balance

    @command
    def transfer(self, source: str, target: str, amount: int, reference: str = "") -> None:
        self.transfers[reference] = self.transfers.get(reference, 0) + 1
        self.accounts[source] -= amount
        self.accounts[target] += amount

    @query
    def balances(self) -> dict[str, int]:
        return dict(self.accounts.items())

    @query
    def references(self) -> dict[str, int]:
        return dict(self.transfers.items())

    @command(time_limit=0.2)
    def hold_gil(self) -> None:
        self.accounts.clear()
        sum(range(10**15))

    @command
    def add_tenths(self, key: int) -> tuple[int, float]:
        self.sums[key] = sum([0.1] * 10)
        return sys.version_info.minor, self.sums[key]

    @query
    def all_sums(self) -> list[float]:
        return list(self.sums.values())
