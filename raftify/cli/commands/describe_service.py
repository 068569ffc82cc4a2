"""`raftify-cli describe keys`, `locks` and `queues`: show the data of the coordination service.

The commands read the data in pages, so that no response is large. All pages of the keys belong to
one revision. The pages of the locks and of the queues can belong to different revisions.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final, TypeVar

from raftify.cli.format import bytes_content, preview
from raftify.cli.options import open_client
from raftify.cli.output import make_console, print_json, print_warning, rows_table
from raftify.coordination.store.callers import StoreCaller
from raftify.coordination.store.operations import Range, StoredKey, prefix_end
from raftify.coordination.store.state import Contender, Coordination, QueueLengths
from raftify.errors import QueryFailed, UnsupportedCommand

T = TypeVar("T")

#: The width of a line in the list of keys, in characters.
_COLUMNS: Final = 80
#: The list of keys has room for at least this many characters of a value, also after a long key.
_MIN_PREVIEW: Final = 20


@asynccontextmanager
async def open_service(arguments: argparse.Namespace) -> AsyncIterator[StoreCaller]:
    """Connect to the coordination service. Raise QueryFailed for another state machine."""
    async with open_client(arguments) as client:
        caller = StoreCaller(client)
        try:
            # Only the coordination service answers this query.
            await caller.read(Coordination.current_revision)
        except (QueryFailed, UnsupportedCommand) as error:
            raise QueryFailed(
                "this command needs a cluster of the coordination service, but this cluster runs "
                "another state machine. `raftify-cli status` shows the size of its data"
            ) from error
        yield caller


async def describe(arguments: argparse.Namespace) -> None:
    """Print the keys, locks or queues that `arguments.subject` selects."""
    async with open_service(arguments) as caller:
        if arguments.subject == "locks":
            await _print_pages(_locks(caller), _print_locks, arguments, "holders or waiters")
        elif arguments.subject == "queues":
            await _print_pages(_queues(caller), _print_queues, arguments, "queues")
        elif arguments.get is None:
            pages = _keys(caller, os.fsencode(arguments.prefix))
            await _print_pages(pages, _print_keys, arguments, "keys")
        else:
            await _print_value(caller, os.fsencode(arguments.get), raw=arguments.raw)


async def _print_pages(
    pages: AsyncGenerator[Sequence[T], None],
    show: Callable[..., None],
    arguments: argparse.Namespace,
    what: str,
) -> None:
    """Print each page with `show`, up to `--limit` rows. `what` names the rows in messages."""
    count = 0
    limit = arguments.limit
    async with aclosing(pages):
        async for page in pages:
            if rows := page[: limit - count] if limit else page:
                show(rows, raw=arguments.raw)
            count += len(page)
            if limit and count > limit:
                print_warning(f"there are more than {limit} {what}: --limit 0 shows all")
                return
    if not count and not arguments.raw:
        print(f"there are no {what}")


def _field(name: str, data: bytes) -> dict[str, Any]:
    """Return `{name: text}` for JSON, or `{name_hex: hex}` if `data` is not printable UTF-8."""
    return {key.replace("data", name): value for key, value in bytes_content(data).items()}


async def _print_value(caller: StoreCaller, key: bytes, *, raw: bool) -> None:
    kvs = (await caller.read(Coordination.range, Range(key))).kvs if key else ()
    if not kvs:
        raise QueryFailed(f"there is no key {preview(key, _COLUMNS)!r}")
    if raw:
        _print_keys(kvs, raw=True)
    else:
        print(preview(kvs[0].value))


async def _keys(caller: StoreCaller, prefix: bytes) -> AsyncGenerator[list[StoredKey], None]:
    """Yield the keys with `prefix` in pages, all at the revision of the first page."""
    key = prefix or b"\0"  # the lowest key; an empty key is invalid
    revision = 0  # the current revision
    while key:
        revision, kvs, key = await caller.read(Coordination.page, key, prefix_end(prefix), revision)
        yield kvs


def _print_keys(kvs: Sequence[StoredKey], *, raw: bool) -> None:
    """Print a line for each key. A table would cut the keys, which an operator must copy."""
    for kv in kvs:
        if raw:
            numbers = {name: getattr(kv, name) for name in StoredKey._fields[2:]}
            print_json(_field("key", kv.key) | _field("value", kv.value) | numbers)
            continue
        start = f"{preview(kv.key)} = "
        width = max(_COLUMNS - len(start), _MIN_PREVIEW)
        value = preview(kv.value, 4 * width)  # a character has at most four bytes
        print(start + (value if len(value) <= width else value[: width - 1] + "…"))


async def _locks(caller: StoreCaller) -> AsyncGenerator[list[Contender], None]:
    """Yield the holders and waiters of all locks and elections in pages."""
    lock, position = b"", 0
    while page := await caller.read(Coordination.lock_page, lock, position):
        yield page
        lock, position = page[-1].lock, page[-1].position


def _print_locks(contenders: Sequence[Contender], *, raw: bool) -> None:
    rows = []
    # `lock` is the name of the lock with a final slash, which is not shown.
    for lock, position, owner, token, ttl in contenders:
        if raw:
            numbers = {"position": position, "token": token, "ttl_seconds": ttl}
            print_json(_field("lock", lock[:-1]) | _field("owner", owner) | numbers)
        else:
            rows.append((preview(lock[:-1]), position, preview(owner), token, f"{ttl:g} s"))
    if rows:
        columns = ("lock", "position", "owner", "token", "TTL")
        console = make_console()
        console.print(rows_table("Locks and elections", columns, rows))
        console.print("Position 1 is the holder, and the others wait. With count=N, N are holders.")


async def _queues(caller: StoreCaller) -> AsyncGenerator[list[QueueLengths], None]:
    key = b"queues/"
    while key:
        queues, key = await caller.read(Coordination.queue_page, key)
        yield queues


def _print_queues(queues: Sequence[QueueLengths], *, raw: bool) -> None:
    states = QueueLengths._fields[1:]
    if raw:
        for name, *lengths in queues:
            print_json(_field("queue", name) | dict(zip(states, lengths, strict=True)))
    else:
        rows = [(preview(name), *lengths) for name, *lengths in queues]
        columns = ("queue", "ready", "delayed", "taken", "dead letters")
        make_console().print(rows_table("Queues", columns, rows))
