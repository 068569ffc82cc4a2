"""A feed: each reader gets each event, in order. `feed_web.py` sends the events to browsers.

    raftify-cli serve examples.recipes.feed:Feed ...

    await client.propose(Publish("tea"))
    events = await client.wait_for(EventsAfter(0))  # [(1, "tea")]

`wait_for` alone is not sufficient for a feed, because it sees only the present state. For example,
the state has only the latest event, and two events arrive quickly. A waiter may then see only the
second one.

So the state keeps many recent events, and gives each one a number. A reader asks for the events
after the last number that it has received. The result is empty until a new event exists, so the
reader can wait for it with `wait_for`.
"""

from collections import deque
from dataclasses import dataclass, field
from itertools import islice

from raftify import AbstractLogEntry, DataclassStateMachine, RejectEntry


@dataclass
class Publish(AbstractLogEntry[int]):
    text: str


@dataclass
class EventsAfter(AbstractLogEntry[list[tuple[int, str]]]):
    number: int


@dataclass
class Feed(DataclassStateMachine):
    entry_type = Publish
    query_type = EventsAfter
    last: int = 0
    events: deque[tuple[int, str]] = field(default_factory=lambda: deque(maxlen=10_000))

    def apply(self, entry: Publish) -> int:
        if len(entry.text) > 1000:
            raise RejectEntry("the text is too long")
        self.last += 1
        self.events.append((self.last, entry.text))
        return self.last

    def query(self, query: EventsAfter) -> list[tuple[int, str]]:
        missing = self.last - query.number
        if missing == 0:
            return []  # the usual case of a waiting reader must be quick
        # For a number that the feed does not have, begin with the oldest event.
        start = len(self.events) - missing if 0 < missing <= len(self.events) else 0
        return [*islice(self.events, start, start + 100)]
