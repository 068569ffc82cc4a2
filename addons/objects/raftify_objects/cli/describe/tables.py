"""`raftify-cli describe tables` and `describe records`: show the data of a `State` class.

The commands do not have the class. They decode the keys with the stored shape, which each page of
records includes (`raftify_objects/store/pages.py`).

`open_source` gives them one function that reads a page. For a cluster, it sends a query. For a data
directory or a backup, it first builds the records (`rebuild.py`), and then answers the same query
locally. The commands in `jobs/command.py` use it, too.

For example, `describe records --table accounts --limit 0` reads up to 1,000 records, prints them,
and requests the records after the last key. Each page of a cluster is a separate read, so a long
list can have records of different revisions.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import TypeAlias

from msgspec.structs import replace

from raftify.cli.options import backend_option, client_config, open_client
from raftify.cli.output import make_console, print_json, print_warning, rows_table
from raftify.client import RaftServiceClient
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    PermissionDenied,
    QueryFailed,
    RejectEntry,
    ShapeMismatch,
    UnsupportedCommand,
    Upgrading,
)
from raftify.errors.arguments import user_path
from raftify.errors.reasons import ErrorReason
from raftify.errors.text import printable
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from raftify_objects.cli.rebuild import rebuilt_records
from raftify_objects.errors import UpgradeRefused
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.shapes.shape import Shape
from raftify_objects.store.pages import (
    MAX_PAGE_RECORDS,
    PageRequest,
    RecordPage,
    answer_page_query,
)
from raftify_objects.store.records import after_prefix, field_prefix
from raftify_objects.values.display import describe_field, parse_bound, show_key, show_value
from raftify_objects.values.keys import FieldLayout

#: A function that returns the page for a request, from any source.
ReadPage: TypeAlias = Callable[[PageRequest], Awaitable[RecordPage]]


def describe_tables(arguments: argparse.Namespace) -> None:
    """Print the name and the type of each field, and the number of records of each table."""
    asyncio.run(_describe_tables(arguments))


def describe_records(arguments: argparse.Namespace) -> None:
    """Print the selected records of one field, one in each line."""
    asyncio.run(_describe_records(arguments))


@asynccontextmanager
async def open_source(arguments: argparse.Namespace) -> AsyncIterator[ReadPage]:
    """Yield a function that reads pages from a cluster, a data directory or a backup."""
    source = ",".join(arguments.addresses)
    if is_source_a_path(arguments):
        path = user_path("the source", source, absolute=False)
        with rebuilt_records(path, arguments.until, backend_option(arguments)) as reader:

            async def read_stored(request: PageRequest) -> RecordPage:
                data = answer_page_query(reader, request.encode(), is_administrator=True)
                return RecordPage.decode(data)

            yield read_stored
        return
    if arguments.until is not None:
        raise ConfigError("--until needs a data directory or a backup")
    if not arguments.stale:
        async with open_client(arguments) as client:
            yield query_pages(client)
        return
    # A client would ask another member after a failure, but the operator examines this one.
    config = client_config(arguments)
    node = GrpcRemoteNode(arguments.addresses[0], config, cluster_id=arguments.cluster_id)

    async def read_member(request: PageRequest) -> RecordPage:
        with needs_state_class():
            data = await node.query(request.encode(), timeout=arguments.timeout, stale=True)
            return RecordPage.decode(data)

    try:
        yield read_member
    finally:
        await node.close()


def is_source_a_path(arguments: argparse.Namespace) -> bool:
    """Return True if the source is a data directory or a backup, and False for a cluster."""
    source = ",".join(arguments.addresses)
    # The parser has added a port to each host, so an argument without a colon is a path.
    return ":" not in source or Path(source).exists()


def query_pages(client: RaftServiceClient) -> ReadPage:
    """Return a function that reads pages from the leader of a cluster."""

    async def read(request: PageRequest) -> RecordPage:
        with needs_state_class():
            page = RecordPage.decode(await client.query(request.encode()))
            # Only an administrator's request returns the arguments of the jobs. The query comes
            # first, because the service of another program could take the request for a write.
            if page.hides_arguments and page.records:
                with suppress(PermissionDenied):
                    return RecordPage.decode(await ClientCalls(client).request(request.encode()))
            return page

    return read


@contextmanager
def needs_state_class() -> Iterator[None]:
    """Explain the error with which another state machine answers a request for a State class."""
    need = "this command needs a cluster of a State class"
    try:
        yield
    except (ShapeMismatch, UpgradeRefused):
        raise  # only the cluster of a State class has these errors
    except (QueryFailed, RejectEntry, UnsupportedCommand) as error:
        if error.reason is ErrorReason.MIXED_RELEASES:
            raise
        raise type(error)(f"{error} ({need})") from error


def shape_of(page: RecordPage) -> Shape:
    """Return the stored shape in a page. Raise ConfigError if the source has none."""
    if page.shape is None:
        raise ConfigError("there is no data of a State class")
    return Shape.decode(page.shape)


def _complete_shape(page: RecordPage) -> Shape:
    """Like `shape_of`. Raise Upgrading if a table lacks records, because they are being moved."""
    shape = shape_of(page)
    if shape.moves:
        raise Upgrading(
            f"the converted records of `{min(shape.moves)}` are not in place yet: repeat the "
            "command after the upgrade. A cluster that is restored from such a backup finishes it"
        )
    return shape


async def _describe_tables(arguments: argparse.Namespace) -> None:
    async with open_source(arguments) as read:
        # A request without a field selects the number of records of each table.
        page = await read(PageRequest())
        counts = dict(page.records)
        while page.has_more and page.records:
            page = await read(PageRequest(low=page.records[-1][0] + b"\0"))
            counts.update(page.records)
    shape = _complete_shape(page)
    # The counts come from the network, and `int` would raise ValueError for other bytes.
    if not all(count.isdigit() and len(count) <= 20 for count in counts.values()):
        raise MalformedMessage("cannot decode the numbers of the records")
    rows = [
        (
            name,
            describe_field(field),
            int(counts.get(field_prefix(name), 0)) if field.key else None,
        )
        for name, field in shape.fields.items()
    ]
    columns = ("name", "type", "records")
    if arguments.raw:
        for row in rows:
            print_json(dict(zip(columns, row, strict=True)))
    else:
        make_console().print(rows_table(f"Fields of version {shape.version}", columns, rows))


async def _describe_records(arguments: argparse.Namespace) -> None:
    async with open_source(arguments) as read:
        first = await read(PageRequest(limit=1))
        fields = _complete_shape(first).fields
        name = arguments.table
        if (field := fields.get(name)) is None:
            raise ConfigError(f"there is no field {arguments.table!r}: use {', '.join(fields)}")
        request = _first_request(field, arguments)
        count = 0
        while True:
            limit = arguments.limit - count if arguments.limit else MAX_PAGE_RECORDS
            page = await read(replace(request, limit=min(limit, MAX_PAGE_RECORDS)))
            if page.shape != first.shape and _complete_shape(page).fields.get(name) != field:
                raise Upgrading(f"an upgrade has changed `{arguments.table}`: repeat the command")
            for key, value in page.records:
                _print_record(field, key, value, raw=arguments.raw)
            count += len(page.records)
            if not (page.has_more and page.records):
                return
            if count == arguments.limit:
                print_warning(f"there are more than {count} records: --limit 0 shows all")
                return
            last = page.records[-1][0]
            # Continue behind the last key. `high` is exclusive, and a zero byte gives the next key.
            rest = {"high": last} if request.reverse else {"low": last + b"\0"}
            request = replace(request, **rest)


def _first_request(field: FieldLayout, arguments: argparse.Namespace) -> PageRequest:
    """Return the request for the range that `--from`, `--to` and `--reverse` select."""
    if field.key is None:
        if arguments.first or arguments.last:
            raise ConfigError(f"{arguments.table} is not a table, so it has no keys")
        return PageRequest(arguments.table)
    low = parse_bound(field.key, arguments.first or [])
    last = parse_bound(field.key, arguments.last or [])
    # --to is inclusive, also for all tuples that begin with its items. The range has no upper bound
    # without --to, or if its bytes are all 0xff, because no key follows those.
    high = after_prefix(last) if last.strip(b"\xff") else None
    return PageRequest(arguments.table, low, high, arguments.reverse)


def _print_record(field: FieldLayout, key: bytes, value: bytes, *, raw: bool) -> None:
    shown = {"key": show_key(field.key, key)} if field.key else {}
    shown["value"] = show_value(value, field.value)
    if raw:
        print_json(shown)
    else:
        print(printable(" = ".join(json.dumps(v, ensure_ascii=False) for v in shown.values())))
