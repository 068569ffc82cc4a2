"""An expiring token for one use, such as the link of a password reset or of an invitation.

    raftify-cli serve examples.recipes.tokens:Tokens ...

    token = await client.propose(Issue("ann"))
    user = await client.propose(Redeem(token))  # "ann", and None at the second use

A task on the leader proposes `Purge` when a token has expired. The task only frees the memory.
`Redeem` compares the time itself, so a token ends on time also if the task is late.

The leader checks the condition `has_expired` often, so it must be quick. It looks only at the
oldest token, which is correct because all tokens have the same lifetime. For different lifetimes,
also keep the ends in a list with `heapq`, and look at the first item of that list.

A client cannot guess a token. But a person who can read the log, a snapshot or a backup can compute
the tokens from the seeds in these files. To prevent that, create the token in the caller with
`secrets.token_urlsafe()`, and propose only its hash.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from raftify import AbstractLogEntry, DataclassStateMachine, Raft

LIFETIME = timedelta(minutes=5)


@dataclass
class Issue(AbstractLogEntry[str]):
    user: str


@dataclass
class Redeem(AbstractLogEntry[str | None]):
    """The result is the user, or None if the token is unknown, used or expired."""

    token: str


@dataclass
class Purge(AbstractLogEntry[None]):
    pass


@dataclass
class Grant:
    user: str
    end: datetime


async def purge(raft: Raft["Tokens"], _term: int) -> None:
    while True:
        await raft.wait_for(Tokens.has_expired)
        await raft.propose(Purge())


@dataclass
class Tokens(DataclassStateMachine):
    entry_type = Issue | Redeem | Purge
    leader_tasks = (purge,)
    # All tokens have the same lifetime, so the first one ends first.
    grants: OrderedDict[str, Grant] = field(default_factory=OrderedDict)

    def apply(self, entry: Issue | Redeem | Purge) -> str | None:
        match entry:
            case Issue(user):
                token = self.random.randbytes(16).hex()
                self.grants[token] = Grant(user, self.now + LIFETIME)
                return token
            case Redeem(token):
                grant = self.grants.pop(token, None)
                return grant.user if grant and grant.end > self.now else None
            case Purge():
                while self.has_expired():
                    self.grants.popitem(last=False)
                return None

    def has_expired(self) -> bool:
        first = next(iter(self.grants.values()), None)
        return first is not None and first.end <= self.now
