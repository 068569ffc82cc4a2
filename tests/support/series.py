"""State machines with a bug, and callers, for the tests of series of failed entries."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager
from itertools import count
from math import inf

from raftify import (
    AbstractStateMachine,
    EntryDiscarded,
    OutcomeUnknown,
    RaftifyError,
    SqliteStateMachine,
)

MIXED = ["bad", "good"] * 100


class Rows(AbstractStateMachine):
    """Adds each entry as a row. An entry that begins with "bad" leaves half a row, and raises."""

    apply_seconds = 0
    restore_seconds = 0.5
    #: What `apply` does after half a row: "fails", "hangs", "slows" down, or "hides" the bug.
    dirty_state = ""

    def __init__(self):
        self.table = []
        self.restores = 0

    def rows(self):
        return self.table

    async def apply(self, data):
        if self.apply_seconds:
            await asyncio.sleep(self.apply_seconds)
        dirty_state = self.dirty_state if "half" in self.table else ""
        if dirty_state == "slows":
            await asyncio.sleep(0.05)
        if dirty_state == "hangs":
            await asyncio.Future()
        if dirty_state == "fails" or (data.startswith(b"bad") and dirty_state != "hides"):
            if not self.has_atomic_apply:
                self.table.append("half")
            raise KeyError
        self.table.append(data.decode())
        return data

    async def snapshot(self):
        return json.dumps(self.table).encode()

    async def restore(self, data):
        self.restores += 1
        await asyncio.sleep(self.restore_seconds)
        self.table = json.loads(data)


def rows_with(**attributes):
    return type("Rows", (Rows,), attributes)


class SqlRows(SqliteStateMachine):
    """Like `Rows`. The entries "bad" and "bad-value" meet different bugs."""

    schema = "CREATE TABLE rows (text)"
    restores = 0
    #: No entry fails from this index on.
    corrected_from = inf

    def before_apply(self, data):
        """Do nothing. A test can replace this method."""

    def rows(self):
        return [text for (text,) in self.db.execute("SELECT text FROM rows ORDER BY rowid")]

    def apply(self, data):
        self.before_apply(data)
        self.db.execute("INSERT INTO rows VALUES (?)", (data.decode(),))
        if data.startswith(b"bad") and self.entry_index < self.corrected_from:
            raise ValueError if data.startswith(b"bad-value") else KeyError
        return data

    def read_snapshot(self, file):
        self.restores += 1
        super().read_snapshot(file)


class Calls:
    """Makes calls, and compares their outcomes with the states of the members."""

    def __init__(self, cluster):
        self.cluster = cluster
        #: By entry, in the order in which the calls have begun.
        self.outcomes = {}
        #: The longest call of `beside_another_caller`, in seconds.
        self.longest_stop = 0
        self._numbers = count()
        for node in cluster.running():
            node.disk_latency = 0.002

    async def propose(self, caller, kinds, **options):
        """Send one entry for each of `kinds` in one call, and return their outcomes."""
        entries = [f"{kind} {next(self._numbers)}" for kind in kinds]
        self.outcomes |= dict.fromkeys(entries, OutcomeUnknown("the call has not ended"))
        data = [entry.encode() for entry in entries]
        outcomes = await caller.propose_many(data, return_exceptions=True, **options)
        self.outcomes |= zip(entries, outcomes, strict=True)
        return outcomes

    async def client(self, **options):
        """Return a client that can have some hundred proposals in the log at once."""
        client = self.cluster.client(**options)
        await self.propose(client, ["good"] * 300)
        return client

    @asynccontextmanager
    async def beside_another_caller(self):
        """Write during the block, repeat each discarded write, and set `longest_stop`."""

        async def write():
            client = self.cluster.client(timeout=30)
            while not has_ended:
                await asyncio.sleep(0.05)
                start = self.cluster.now
                while isinstance((await self.propose(client, ["other"]))[0], EntryDiscarded):
                    pass
                self.longest_stop = max(self.cluster.now - start, self.longest_stop)

        has_ended = False
        writing = asyncio.create_task(write())
        try:
            yield
        finally:
            has_ended = True
            await writing

    def errors(self, kind):
        """Return the number of errors of each class, for the entries of one kind."""
        outcomes = (each for entry, each in self.outcomes.items() if entry.startswith(kind))
        return Counter(type(each) for each in outcomes if isinstance(each, RaftifyError))

    async def can_write(self):
        async with self.cluster.client(timeout=10) as client:
            (outcome,) = await self.propose(client, ["other"])
        return isinstance(outcome, bytes)

    async def assert_exact(self):
        """Assert that all members have the acknowledged entries, and no bad or refused one."""
        await self.cluster.converge()
        for node in self.cluster.running():
            await node.raft.read_index(timeout=30)
        (rows,) = {tuple(node.machine.rows()) for node in self.cluster.running()}
        assert not [row for row in rows if row.startswith(("bad", "half"))]
        counts = Counter(rows)
        for entry, outcome in self.outcomes.items():
            if isinstance(outcome, bytes):
                assert (outcome.decode(), counts[entry]) == (entry, 1)
            else:
                assert counts[entry] <= isinstance(outcome, OutcomeUnknown), (entry, outcome)
