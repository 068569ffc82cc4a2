"""Reads committed entries from the log, and tells the proposals from the commands."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Final

from raftify.core.runs import count_entries
from raftify.core.types import Entry, EntryType
from raftify.errors import LogTemporarilyUnavailable, MalformedMessage
from raftify.formats.sessions import SessionEntry, has_header
from raftify.storage.interface import StableStorage
from raftify.wire.records import ResetTime, SetRelease, StateCommand, decode_command
from raftify.wire.tags import PROPOSAL_MARK, Stamp, read_stamp

#: Maximum size of the entries that are read from the log and applied together.
BATCH_BYTES: Final = 1 << 20
#: Seconds until entries that the storage is still fetching are read again.
FETCH_RETRY_INTERVAL: Final = 0.05


async def read_log(storage: StableStorage, after: int, last: int) -> AsyncGenerator[list[Entry]]:
    """Yield the entries after the index `after` up to `last`, in batches."""
    while after < last:
        try:
            entries = storage.entries(after + 1, last + 1, BATCH_BYTES)
        except LogTemporarilyUnavailable:
            await asyncio.sleep(FETCH_RETRY_INTERVAL)
            continue
        yield entries
        after = entries[-1].end - 1
        await asyncio.sleep(0)  # a long log must not block the event loop


def state_machine_payload(entry: Entry) -> bytes | None:
    """Return the data that the state machine applies for `entry`, or None if there is none.

    Configuration changes, internal commands and the empty entries of new leaders are not passed to
    the state machine.
    """
    if entry.entry_type is not EntryType.NORMAL:
        return None
    if entry.context:
        return entry.data if entry.context.startswith(PROPOSAL_MARK) else None
    return SessionEntry(entry.data) if has_header(entry) else entry.data or None


def state_command(entry: Entry) -> StateCommand | None:
    """Return the command in `entry` if it concerns the state machine."""
    if entry.context and not entry.entry_type and not entry.context.startswith(PROPOSAL_MARK):
        with suppress(MalformedMessage):  # all nodes ignore such an entry
            if isinstance(command := decode_command(entry.context), StateCommand):
                return command
    return None


def payloads_of(entries: list[Entry]) -> list[bytes | None]:
    """Return `state_machine_payload` for each index of `entries`."""
    payloads: list[bytes | None] = []
    for entry in entries:
        payloads.append(state_machine_payload(entry))
        payloads += entry.more
    return payloads


def up_to_command(entries: list[Entry], limit: int) -> tuple[int, StateCommand | None]:
    """Return the size of a batch that ends with its first command, and that command.

    The size is at most `limit`. `SetRelease` is a separate batch.
    """
    for entry in entries:
        position = entry.index - entries[0].index
        if position >= limit:
            break
        if command := state_command(entry):
            if isinstance(command, SetRelease) and position:
                return position, None
            return position + 1, command
    return limit, None


def stamps_in(entries: list[Entry]) -> list[tuple[int, Stamp]]:
    """Return the stamps of `entries`, each with its index."""
    stamps = []
    for entry in entries:
        if entry.entry_type:
            continue
        if entry.context.startswith(PROPOSAL_MARK):
            stamp = read_stamp(entry.context)
        else:
            command = state_command(entry)
            stamp = command.stamp if isinstance(command, SetRelease | ResetTime) else None
        if stamp is not None:
            stamps.append((entry.index, stamp))
    return stamps


def count_first_term(entries: Sequence[Entry]) -> int:
    """Return how many of the entries have the term of the first one."""
    term = entries[0].term
    if entries[-1].term != term:
        entries = [entry for entry in entries if entry.term == term]
    return count_entries(entries)
