"""The first version of the bank."""

from dataclasses import field

from raftify import State, command, query


class NotEnoughMoney(Exception):
    pass


class Bank(State):
    accounts: dict[str, int] = field(default_factory=dict)

    @command(raises=(ValueError,))
    def deposit(self, account: str, amount: int) -> int:
        if amount <= 0:
            raise ValueError("the amount must be positive")
        self.accounts[account] = self.balance(account) + amount
        return self.accounts[account]

    @command(raises=(NotEnoughMoney, ValueError))
    def transfer(self, source: str, target: str, amount: int) -> int:
        if self.balance(source) < amount:
            raise NotEnoughMoney(source)
        self.deposit(target, amount)
        self.accounts[source] -= amount
        return self.accounts[source]

    @query
    def balance(self, account: str) -> int:
        return self.accounts.get(account, 0)
