"""`raftify-cli describe tables` and `describe records`."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import TypeAlias

from msgspec.structs import replace

from raftify.cli.objects.rebuild import rebuilt_records
from raftify.cli.options import open_client
from raftify.cli.output import make_console, print_json, print_warning, rows_table
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    QueryFailed,
    RejectEntry,
    UnsupportedCommand,
)
from raftify.errors.reasons import ErrorReason
from raftify.errors.text import printable
from raftify.objects.store.pages import (
    MAX_PAGE_RECORDS,
    PageRequest,
    RecordPage,
    answer_page_query,
)
from raftify.objects.store.records import after_prefix, field_prefix
from raftify.objects.values.display import parse_key, show_key, show_type, show_value
from raftify.objects.values.keys import FieldLayout
from raftify.objects.values.shape import Shape
from raftify.raft.client import RaftServiceClient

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
    if ":" not in source or Path(source).exists():  # noqa: ASYNC240 - the loop has no other task
        with rebuilt_records(Path(source), arguments.until) as reader:

            async def read_stored(request: PageRequest) -> RecordPage:
                return RecordPage.decode(answer_page_query(reader, request.encode()))

            yield read_stored
        return
    if arguments.until is not None:
        raise ConfigError("--until needs a data directory or a backup")
    async with open_client(arguments) as client:
        yield query_pages(client, stale=arguments.stale)


def query_pages(client: RaftServiceClient, *, stale: bool) -> ReadPage:
    async def read(request: PageRequest) -> RecordPage:
        with needs_state_class():
            return RecordPage.decode(await client.query(request.encode(), stale=stale))

    return read


@contextmanager
def needs_state_class() -> Iterator[None]:
    """Explain the error with which another state machine answers a request for a State class."""
    need = "this command needs a cluster of a State class"
    try:
        yield
    except (QueryFailed, RejectEntry, UnsupportedCommand) as error:
        if error.reason is ErrorReason.COORDINATION_SERVICE:
            raise type(error)(f"{need}, but this cluster runs the coordination service") from error
        raise type(error)(f"{error} ({need})") from error


def shape_of(page: RecordPage) -> Shape:
    if page.shape is None:
        raise ConfigError("there is no data of a State class")
    return Shape.decode(page.shape)


async def _describe_tables(arguments: argparse.Namespace) -> None:
    async with open_source(arguments) as read:
        page = await read(PageRequest())
        counts = dict(page.records)
        while page.has_more and page.records:
            page = await read(PageRequest(low=page.records[-1][0] + b"\0"))
            counts.update(page.records)
    shape = shape_of(page)
    if not all(count.isdigit() and len(count) <= 20 for count in counts.values()):
        raise MalformedMessage("cannot decode the numbers of the records")
    rows = [
        (name, show_type(field), int(counts.get(field_prefix(name), 0)) if field.key else None)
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
        fields = shape_of(await read(PageRequest(limit=1))).fields
        if (field := fields.get(arguments.table)) is None:
            raise ConfigError(f"there is no field {arguments.table!r}: use {', '.join(fields)}")
        request = _first_request(field, arguments)
        count = 0
        while True:
            limit = arguments.limit - count if arguments.limit else MAX_PAGE_RECORDS
            page = await read(replace(request, limit=min(limit, MAX_PAGE_RECORDS)))
            for key, value in page.records:
                _print_record(field, key, value, raw=arguments.raw)
            count += len(page.records)
            if not (page.has_more and page.records):
                return
            if count == arguments.limit:
                print_warning(f"there are more than {count} records: --limit 0 shows all")
                return
            last = page.records[-1][0]
            rest = {"high": last} if request.reverse else {"low": last + b"\0"}
            request = replace(request, **rest)


def _first_request(field: FieldLayout, arguments: argparse.Namespace) -> PageRequest:
    if field.key is None:
        if arguments.first or arguments.last:
            raise ConfigError(f"{arguments.table} is not a table, so it has no keys")
        return PageRequest(arguments.table, high=b"\0")  # without those of an unfinished Table
    low, last = (parse_key(field.key, texts or []) for texts in (arguments.first, arguments.last))
    high = after_prefix(last) if last.strip(b"\xff") else None
    return PageRequest(arguments.table, low, high, arguments.reverse)


def _print_record(field: FieldLayout, key: bytes, value: bytes, *, raw: bool) -> None:
    shown = {"key": show_key(field.key, key)} if field.key else {}
    shown["value"] = show_value(value)
    if raw:
        print_json(shown)
    else:
        print(printable(" = ".join(json.dumps(v, ensure_ascii=False) for v in shown.values())))
