"""The log entries, in a binary encoding: place an order, cancel an order."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Self

from raftify import AbstractLogEntry

_PLACE: Final = 1
_CANCEL: Final = 2
#: Tag, side, kind, price, quantity, length of the symbol, length of the id.
_PLACE_HEAD = struct.Struct(">BBBqqBB")
#: Tag, length of the id.
_CANCEL_HEAD = struct.Struct(">BB")


class Side(IntEnum):
    BUY = 1
    SELL = 2


class Kind(IntEnum):
    #: Matches at this price or better. The unfilled part stays in the book.
    LIMIT = 1
    #: Matches at any price. The unfilled part is cancelled.
    MARKET = 2


class EngineEntry(AbstractLogEntry[bytes]):
    """The base class of the commands. Their results are binary, too; see `results`.

    The leader cannot compare a hand-written format between releases. So propose a new kind of
    command only when all members can decode it.
    """

    @classmethod
    def decode(cls, data: bytes) -> EngineEntry:
        return decode_command(data)


@dataclass(frozen=True, slots=True)
class PlaceOrder(EngineEntry):
    """Place an order. `price` (0 for a market order) and `quantity` are in units, see `amounts`."""

    id: str
    symbol: str
    side: Side
    kind: Kind
    price: int
    quantity: int

    def encode(self) -> bytes:
        """Raise ValueError if a field does not fit the encoding."""
        symbol, order_id = self.symbol.encode("ascii"), self.id.encode("ascii")
        try:
            head = _PLACE_HEAD.pack(
                _PLACE, self.side, self.kind, self.price, self.quantity, len(symbol), len(order_id)
            )
        except struct.error as error:
            raise ValueError(f"a field of the order is too large: {error}") from None
        return head + symbol + order_id

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Raise ValueError if `data` is not an encoded order."""
        try:
            tag, side, kind, price, quantity, symbol_length, id_length = _PLACE_HEAD.unpack_from(
                data
            )
        except struct.error:
            raise ValueError("the order is incomplete") from None
        id_start = _PLACE_HEAD.size + symbol_length
        if tag != _PLACE or len(data) != id_start + id_length:
            raise ValueError("the data is not an encoded order")
        return cls(
            id=data[id_start:].decode("ascii"),
            symbol=data[_PLACE_HEAD.size : id_start].decode("ascii"),
            side=Side(side),
            kind=Kind(kind),
            price=price,
            quantity=quantity,
        )


@dataclass(frozen=True, slots=True)
class CancelOrder(EngineEntry):
    """Remove the unfilled part of an order from the book."""

    id: str

    def encode(self) -> bytes:
        """Raise ValueError if the id does not fit the encoding."""
        order_id = self.id.encode("ascii")
        if len(order_id) > 255:
            raise ValueError("the order id is longer than 255 characters")
        return _CANCEL_HEAD.pack(_CANCEL, len(order_id)) + order_id

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Raise ValueError if `data` is not an encoded cancellation."""
        if len(data) < _CANCEL_HEAD.size or data[0] != _CANCEL:
            raise ValueError("the data is not an encoded cancellation")
        if len(data) != _CANCEL_HEAD.size + data[1]:
            raise ValueError("the cancellation has the wrong length")
        return cls(data[_CANCEL_HEAD.size :].decode("ascii"))


Command = PlaceOrder | CancelOrder


def decode_command(data: bytes) -> Command:
    """Decode a log entry. Raise ValueError if it is invalid."""
    if data[:1] == bytes([_CANCEL]):
        return CancelOrder.decode(data)
    return PlaceOrder.decode(data)
