"""The shop that the guide builds. It keeps the stock of each item."""

from dataclasses import dataclass, field

from raftify import AbstractLogEntry, DataclassStateMachine, RejectEntry


@dataclass
class Restock(AbstractLogEntry[int]):  # `int` is the type of the result: the new stock
    item: str
    count: int


@dataclass
class Buy(AbstractLogEntry[int]):
    item: str
    count: int


@dataclass
class InStock(AbstractLogEntry[int]):
    item: str


@dataclass
class SoldOut(RejectEntry):  # the caller catches this class, and gets its fields
    left: int


@dataclass
class Shop(DataclassStateMachine):
    entry_type = Restock | Buy  # the leader refuses all other proposals
    query_type = InStock
    stock: dict[str, int] = field(default_factory=dict)

    def apply(self, entry: Restock | Buy) -> int:
        left = self.stock.get(entry.item, 0)
        if entry.count < 1:
            raise RejectEntry("the count must be at least 1")
        if isinstance(entry, Buy) and entry.count > left:
            raise SoldOut(left)
        change = entry.count if isinstance(entry, Restock) else -entry.count
        self.stock[entry.item] = left + change  # only after the last check
        return left + change

    def query(self, query: InStock) -> int:
        return self.stock.get(query.item, 0)
