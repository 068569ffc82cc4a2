"""A state machine with a known capacity, callers that exceed it, and the checks of their calls."""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass

from raftify import AbstractStateMachine, ApplyFailed, OutcomeUnknown, RaftifyError
from raftify.errors import LocalApplyPending, NodeStopped
from raftify.testing import CheckFailed


class SlowLedger(AbstractStateMachine):
    """Keeps its entries. Each one is a text with a kind, a caller and a rising number."""

    apply_seconds = 0.1
    restore_seconds = 0.5
    #: The further time for an entry of the kind "stall".
    stall_seconds = 3

    def __init__(self):
        self.rows = []

    @classmethod
    def with_(cls, **attributes):
        return type(cls.__name__, (cls,), attributes)

    async def apply(self, data):
        if data.startswith(b"bad"):
            if not self.has_atomic_apply:
                self.rows.append("half of an entry")
            raise KeyError
        if seconds := self.apply_seconds + self.stall_seconds * data.startswith(b"stall"):
            await asyncio.sleep(seconds)
        self.rows.append(data.decode())

    async def snapshot(self):
        return json.dumps(self.rows).encode()

    async def restore(self, data):
        await asyncio.sleep(self.restore_seconds)
        self.rows = json.loads(data)


@dataclass
class Record:
    kind: str
    caller: str
    number: int
    started: float
    ended: float = float("inf")
    outcome: object = None

    @property
    def text(self):
        return f"{self.kind} {self.caller} {self.number}"

    @property
    def has_result(self):
        return isinstance(self.outcome, bytes)


class Traffic:
    """Makes calls, and records their outcomes."""

    def __init__(self, cluster, timeout=None):
        self.cluster = cluster
        self.timeout = timeout
        self.records = []
        self._callers = {}

    async def new_caller(self, place="client"):
        """Return the name of a "client", a "relay" client, or the "leader" or a "follower"."""
        cluster = self.cluster
        name = f"{place}{len(self._callers)}"
        leader = await cluster.leader()
        follower = next(node for node in cluster.running() if node is not leader)
        if place in ("leader", "follower"):
            self._callers[name] = (leader if place == "leader" else follower).raft
            return name
        self._callers[name] = client = cluster.client(name=name)
        if place == "relay":
            cluster.network.cut(name, leader.name)
        await client.read_index(timeout=30)
        return name

    def _begin(self, kind, caller):
        self.records.append(Record(kind, caller, len(self.records), self.cluster.now))
        return self.records[-1]

    async def call(self, caller, kind="good"):
        record = self._begin(kind, caller)
        try:
            data = record.text.encode()
            record.outcome = await self._callers[caller].propose(data, timeout=self.timeout)
        except RaftifyError as error:
            record.outcome = error
        record.ended = self.cluster.now

    async def call_many(self, caller, kinds):
        records = [self._begin(kind, caller) for kind in kinds]
        entries = [record.text.encode() for record in records]
        outcomes = await self._callers[caller].propose_many(
            entries, timeout=self.timeout, return_exceptions=True
        )
        for record, outcome in zip(records, outcomes, strict=True):
            record.outcome = outcome
            record.ended = self.cluster.now
        return records

    async def burst(self, caller, count):
        await asyncio.gather(*(self.call(caller) for _ in range(count)))

    async def steady(self, callers, rate, seconds, bad_share=0):
        """Begin `rate` calls a second, whether or not the earlier ones have ended."""
        random = self.cluster.random
        async with asyncio.TaskGroup() as group:
            for _ in range(int(rate * seconds)):
                kind = "bad" if random.random() < bad_share else "good"
                group.create_task(self.call(random.choice(callers), kind))
                await asyncio.sleep(1 / rate)

    async def beside(self, work, modest):
        """Await `work`. Meanwhile `modest` makes one call at a time. Return its records."""
        first = len(self.records)
        working = asyncio.ensure_future(work)
        while not working.done():
            await asyncio.sleep(0.5)
            await self.call(modest)
        await working
        return [each for each in self.records[first:] if each.caller == modest]

    def results_between(self, start, end):
        return sum(each.has_result and start < each.ended <= end for each in self.records)

    def errors(self, first=0):
        """Count the classes of the errors of the good calls, from the record `first` on."""
        failed = [each for each in self.records[first:] if not each.has_result]
        return Counter(type(each.outcome) for each in failed if each.kind != "bad")

    async def check_effects(self):
        """Check that each state has the acknowledged calls in their order, and no refused one."""
        self.cluster.heal()
        await self.cluster.converge(1000)
        rows = (await self.cluster.leader()).machine.rows
        if any(node.machine.rows != rows for node in self.cluster.running()):
            raise CheckFailed("the states differ")
        present = set(rows)
        if len(present) < len(rows) or not present <= {each.text for each in self.records}:
            raise CheckFailed("the state has an entry twice, or a part of one")
        last_numbers = {}
        for kind, caller, number in map(str.split, rows):
            if kind == "bad" or int(number) < last_numbers.get(caller, 0):
                raise CheckFailed(f"the state has a bad entry, or a wrong order, at call {number}")
            last_numbers[caller] = int(number)
        for record in self.records:
            is_unknown = isinstance(record.outcome, OutcomeUnknown | NodeStopped)
            has_effect = isinstance(record.outcome, bytes | LocalApplyPending)
            if not is_unknown and has_effect != (record.text in present):
                raise CheckFailed(f"the state contradicts {record}")
            if record.kind != "bad" and isinstance(record.outcome, ApplyFailed):
                raise CheckFailed(f"a good entry is blamed: {record}")


def longest(records):
    return max(each.ended - each.started for each in records)
