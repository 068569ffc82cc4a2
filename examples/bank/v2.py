"""The second version of the bank: a new field, a new command and a migration.

It is a subclass only to show the changes. In your program, edit the class.
"""

from dataclasses import field

from examples.bank import v1
from raftify import command, migration


class Bank(v1.Bank):
    bonuses: dict[str, int] = field(default_factory=dict)

    @migration(version=2)
    def grant_bonuses(self) -> None:
        """Each account that exists at the upgrade can claim a bonus."""
        self.bonuses = dict.fromkeys(self.accounts, 10)

    @command(raises=(KeyError,))
    def claim_bonus(self, account: str) -> int:
        return self.deposit(account, self.bonuses.pop(account))
