"""The encoding of the engine's state. Equal states have equal snapshots on all nodes.

The books are not part of a snapshot. They are rebuilt from the open orders.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from typing import BinaryIO, Final

from examples.matchengine.engine.book import Book, Order
from examples.matchengine.engine.limits import Limits
from examples.matchengine.engine.matching import Engine
from examples.matchengine.engine.orders import PlaceOrder, Side
from examples.matchengine.engine.results import Placed, Rejected, Status, decode_result
from examples.matchengine.engine.trades import Trade, TradeHistory
from raftify.state_machine import BinaryWriter

_MAGIC: Final = b"matchengine 1\n"
#: Sequence, last trade; number of symbols, orders, completed ids, trades.
_HEAD = struct.Struct(">QQIIII")
_LENGTH = struct.Struct(">I")
#: Sequence, remaining, status, length of the command. The command and the result follow.
_ORDER = struct.Struct(">qqBH")
#: Price, quantity, side, lengths of symbol and taker's id. Symbol and ids follow.
_TRADE = struct.Struct(">qqBBB")
_CHUNK_BYTES: Final = 1 << 16


def write_engine(engine: Engine, file: BinaryWriter) -> None:
    """Write the state of `engine` in chunks."""
    trades = engine.trades.since(0, engine.trades.last)
    writer = _Writer(file)
    writer.raw(_MAGIC)
    writer.raw(
        _HEAD.pack(
            engine.sequence, engine.trades.last, len(engine.books), len(engine.orders),
            len(engine.completed), len(trades),
        )
    )  # fmt: skip
    for symbol in engine.books:
        writer.record(symbol.encode("ascii"))
    for order in engine.orders.values():
        writer.record(_encode_order(order))
    for order_id in engine.completed:
        writer.record(order_id.encode("ascii"))
    for trade in trades:
        writer.record(_encode_trade(trade))
    writer.close()


def read_engine(file: BinaryIO, limits: Limits | None = None) -> Engine:
    """Return the engine in a snapshot.

    Raises:
        ValueError: the snapshot is corrupted, or has another format.
    """
    reader = _Reader(file)
    if reader.raw(len(_MAGIC)) != _MAGIC:
        raise ValueError("the snapshot has an unknown format")
    sequence, last_trade, symbols, orders, completed, trades = _HEAD.unpack(reader.raw(_HEAD.size))
    engine = Engine(limits)
    engine.sequence = sequence
    engine.books = {symbol.decode("ascii"): Book() for symbol in reader.records(symbols)}
    for data in reader.records(orders):
        order = _decode_order(data)
        engine.orders[order.command.id] = order
        if order.status is Status.OPEN:
            # The orders in a snapshot are sorted by sequence, which restores the time priority.
            engine.books[order.command.symbol].add(order)
    engine.completed.extend(data.decode("ascii") for data in reader.records(completed))
    engine.trades = TradeHistory(engine.limits.max_trades, last_trade - trades)
    for data in reader.records(trades):
        engine.trades.add(_decode_trade(data, engine.trades.last + 1))
    reader.close()
    return engine


class _Writer:
    """Writes records in larger chunks, and a checksum at the end."""

    def __init__(self, file: BinaryWriter) -> None:
        self._file = file
        self._buffer = bytearray()
        self._checksum = 0

    def raw(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) >= _CHUNK_BYTES:
            self._flush()

    def record(self, data: bytes) -> None:
        self.raw(_LENGTH.pack(len(data)) + data)

    def close(self) -> None:
        self._flush()
        self._file.write(_LENGTH.pack(self._checksum))

    def _flush(self) -> None:
        chunk = bytes(self._buffer)
        self._buffer.clear()
        self._checksum = zlib.crc32(chunk, self._checksum)
        self._file.write(chunk)


class _Reader:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._checksum = 0

    def raw(self, length: int) -> bytes:
        """Return exactly `length` bytes. A single `read` may return fewer."""
        chunks = []
        while length:
            chunk = self._file.read(length)
            if not chunk:
                raise ValueError("the snapshot is incomplete")
            chunks.append(chunk)
            length -= len(chunk)
        data = b"".join(chunks)
        self._checksum = zlib.crc32(data, self._checksum)
        return data

    def records(self, count: int) -> Iterator[bytes]:
        for _ in range(count):
            (length,) = _LENGTH.unpack(self.raw(_LENGTH.size))
            yield self.raw(length)

    def close(self) -> None:
        expected = _LENGTH.pack(self._checksum)
        if self.raw(_LENGTH.size) != expected or self._file.read(1):
            raise ValueError("the snapshot is corrupted: the checksum is wrong")


def _encode_order(order: Order) -> bytes:
    assert order.result is not None  # set at the end of each command
    command = order.command.encode()
    head = _ORDER.pack(order.sequence, order.remaining, order.status, len(command))
    return head + command + order.result.encode()


def _decode_order(data: bytes) -> Order:
    sequence, remaining, status, length = _ORDER.unpack_from(data)
    end = _ORDER.size + length
    result = decode_result(data[end:])
    if not isinstance(result, Placed | Rejected):
        raise ValueError("the snapshot has an order with an invalid result")  # noqa: TRY004
    command = PlaceOrder.decode(data[_ORDER.size : end])
    return Order(command, sequence, remaining, Status(status), result)


def _encode_trade(trade: Trade) -> bytes:
    symbol, taker = trade.symbol.encode("ascii"), trade.taker_id.encode("ascii")
    head = _TRADE.pack(trade.price, trade.quantity, trade.taker_side, len(symbol), len(taker))
    return head + symbol + taker + trade.maker_id.encode("ascii")


def _decode_trade(data: bytes, number: int) -> Trade:
    price, quantity, side, symbol_length, taker_length = _TRADE.unpack_from(data)
    text = data[_TRADE.size :].decode("ascii")
    taker_end = symbol_length + taker_length
    return Trade(
        number, text[:symbol_length], price, quantity, Side(side),
        text[symbol_length:taker_end], text[taker_end:],
    )  # fmt: skip
