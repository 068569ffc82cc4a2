"""State machines for attacks, which no entry can stop, and the entries of chaos and load runs."""

from __future__ import annotations

import json
from collections import Counter

from raftify.errors import RejectEntry
from tests.support.machines import Tally

#: A proposal that is addressed to another cluster or node. It must never be applied here.
FOR_ANOTHER_CLUSTER = b"for another cluster"


class Sink(Tally):
    """Counts the applied entries.

    Each result has 4 KiB, so that unread results use noticeable memory. `counts` contains only
    entries that were addressed to another cluster.
    """

    def __init__(self) -> None:
        super().__init__()
        self.number = 0

    async def apply(self, data: bytes) -> bytes:
        self.number += 1
        if data == FOR_ANOTHER_CLUSTER:
            self.counts[data.decode()] += 1
        return bytes(4096)

    async def snapshot(self) -> bytes:
        return json.dumps([self.number, self.counts]).encode()

    async def restore(self, data: bytes) -> None:
        self.number, counts = json.loads(data)
        self.counts = Counter(counts)


class Sequences(Tally):
    """Records the entries `NAME-NUMBER` of `Writer` in constant memory, and rejects all others.

    `counts` has the highest number of each name. `order` has the entries that were skipped.
    """

    async def apply(self, data: bytes) -> bytes:
        try:
            name, digits = data.decode().split("-")
            number = int(digits)
        except ValueError:
            raise RejectEntry("expected NAME-NUMBER") from None
        self.order += (f"{name}-{n}" for n in range(self.counts[name] + 1, number))
        self.counts[name] = max(self.counts[name], number)
        return b""

    def query(self, data: bytes) -> bytes:
        return b""

    def __repr__(self) -> str:
        return repr(self.counts)


class Write:
    """Encodes writes: `put` sets a key, `cas` sets it if its value is `expected`.

    `client` and `number` identify a write. Writes with an empty client are not counted.
    """

    @staticmethod
    def put(key: str, value: str, *, client: str = "", number: int = 0) -> bytes:
        return json.dumps(["put", client, number, key, value]).encode()

    @staticmethod
    def cas(key: str, expected: str | None, value: str, *, client: str, number: int) -> bytes:
        return json.dumps(["cas", client, number, key, value, expected]).encode()
