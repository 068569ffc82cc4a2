"""The program of the kind `time`: a lease, tokens, an outbox, a periodic job and a feed."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from raftify import AbstractLogEntry, DataclassStateMachine, SqliteStateMachine

#: The seconds of a lease and of a token, and those between two runs of the job.
LEASE_SECONDS = 5
TOKEN_SECONDS = 6
JOB_SECONDS = 10
#: The key and the text of each mail that a leader has sent.
SENT_MAILS: list[tuple[str, str]] = []


@dataclass
class Lease:
    start: datetime
    end: datetime
    fence: int


@dataclass
class Acquire(AbstractLogEntry[Lease | None]):
    pass


@dataclass
class IssueToken(AbstractLogEntry[str]):
    pass


@dataclass
class Redeem(AbstractLogEntry[bool]):
    token: str


@dataclass
class Sent(AbstractLogEntry[None]):
    key: str


@dataclass
class RunJob(AbstractLogEntry[None]):
    #: The term of the task that has proposed it.
    term: int


@dataclass
class IsFree(AbstractLogEntry[bool]):
    pass


@dataclass
class EventsAfter(AbstractLogEntry[list[str]]):
    count: int


async def send_mails(raft, term):
    while True:
        key, text = await raft.wait_for(lambda shop: shop.next_mail())
        await asyncio.sleep(0.05)
        SENT_MAILS.append((key, text))
        await raft.propose(Sent(key))


async def run_job(raft, term):
    while True:
        await raft.wait_for(lambda shop: shop.is_job_due())
        await raft.propose(RunJob(term))


def job_event(machine, entry):
    return f"job {machine.now.timestamp()} {entry.term} {machine.entry_term}"


@dataclass
class Shop(DataclassStateMachine):
    entry_type = Acquire | IssueToken | Redeem | Sent | RunJob
    query_type = IsFree | EventsAfter
    leader_tasks = (send_mails, run_job)

    lease: Lease | None = None
    tokens: dict[str, datetime] = field(default_factory=dict)
    outbox: dict[str, str] = field(default_factory=dict)
    job_time: datetime | None = None
    events: list[str] = field(default_factory=list)

    def apply(self, entry):
        match entry:
            case Acquire() if self.is_free():
                end = self.now + timedelta(seconds=LEASE_SECONDS)
                self.lease = Lease(self.now, end, self.entry_index)
                return self.lease
            case IssueToken():
                token = self.random.randbytes(16).hex()
                self.tokens[token] = self.now + timedelta(seconds=TOKEN_SECONDS)
                self.outbox[str(self.uuid4())] = token
                self.events.append(token)
                return token
            case Redeem(token):
                return self.tokens.pop(token, self.now) > self.now
            case Sent(key):
                self.outbox.pop(key, None)
            case RunJob() if self.is_job_due():
                self.job_time = self.now + timedelta(seconds=JOB_SECONDS)
                self.events.append(job_event(self, entry))
        return None

    def query(self, query):
        return self.is_free() if isinstance(query, IsFree) else self.events[query.count :]

    def is_free(self):
        return self.lease is None or self.lease.end <= self.now

    def is_job_due(self):
        return self.job_time is None or self.job_time <= self.now

    def next_mail(self):
        return next(iter(self.outbox.items()), None)


class SqliteShop(SqliteStateMachine):
    entry_type = Shop.entry_type
    query_type = Shop.query_type
    leader_tasks = Shop.leader_tasks
    schema = """
    CREATE TABLE deadlines (name TEXT PRIMARY KEY, end REAL);
    CREATE TABLE tokens (token TEXT PRIMARY KEY DEFAULT (lower(hex(randomblob(16)))), end REAL);
    CREATE TABLE outbox (key TEXT, text TEXT, created DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE events (number INTEGER PRIMARY KEY, text TEXT);
    """

    def apply(self, entry):
        run = self.db.execute
        match entry:
            case Acquire() if self.is_free():
                return Lease(self.now, self.set_deadline("lease", LEASE_SECONDS), self.entry_index)
            case IssueToken():
                insert = "INSERT INTO tokens (end) VALUES (julianday('now', ?)) RETURNING token"
                [(token,)] = run(insert, (f"{TOKEN_SECONDS} seconds",))
                run("INSERT INTO outbox (key, text) VALUES (?, ?)", (str(self.uuid4()), token))
                run("INSERT INTO events (text) VALUES (?)", (token,))
                return token
            case Redeem(token):
                delete = "DELETE FROM tokens WHERE token = ? AND end > julianday('now')"
                return run(delete, (token,)).rowcount == 1
            case Sent(key):
                run("DELETE FROM outbox WHERE key = ?", (key,))
            case RunJob() if self.is_job_due():
                self.set_deadline("job", JOB_SECONDS)
                run("INSERT INTO events (text) VALUES (?)", (job_event(self, entry),))
        return None

    def query(self, query):
        if isinstance(query, IsFree):
            return self.is_free()
        rows = self.db.execute("SELECT text FROM events WHERE number > ?", (query.count,))
        return [text for (text,) in rows]

    def set_deadline(self, name, seconds):
        end = self.now + timedelta(seconds=seconds)
        self.db.execute("REPLACE INTO deadlines VALUES (?, ?)", (name, end.timestamp()))
        return end

    def has_passed(self, name):
        select = "SELECT 1 FROM deadlines WHERE name = ? AND end > ?"
        return not self.db.execute(select, (name, self.now.timestamp())).fetchone()

    def is_free(self):
        return self.has_passed("lease")

    def is_job_due(self):
        return self.has_passed("job")

    def next_mail(self):
        return self.db.execute("SELECT key, text FROM outbox ORDER BY rowid LIMIT 1").fetchone()
