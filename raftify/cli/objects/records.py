"""`raftify-cli record`: gets, replaces, inserts or deletes one record, without the class.

`get` prints a *document*: the table, the key, the value, and the etag of the record
(`objects/leader/corrections/messages.py`). The operator changes the value, and passes the document
to `put`. So the etag also protects the minutes between the two commands.

A change has three steps. The command reads the record, and lets the leader try the change. It then
shows the old value and the one that the class would store, and asks for confirmation. At last it
sends the change with the etag of the shown record.

For example, the response to the change is lost. The session repeats the request, and gets the first
result. If the operator runs the whole command again, the trial finds nothing to change, and the
command succeeds although the etag in the document is old.

Invariants:

- The command changes only the record that it has shown, and only if the document has its etag.
- No connection is open while the command waits for the operator, who can end it with Ctrl-C.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from difflib import unified_diff
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

from msgspec import MsgspecError, Raw, Struct, json, structs

from raftify.cli.objects.tables import (
    ReadPage,
    complete_shape,
    open_source,
    query_pages,
)
from raftify.cli.options import open_client
from raftify.cli.output import confirm, json_text, print_result
from raftify.errors import CommandFailed, ConfigError, Rejected, Upgrading
from raftify.errors.text import printable
from raftify.objects.api.upgrading import run_through_upgrade
from raftify.objects.leader.corrections.messages import (
    Corrected,
    Correction,
    etag_of,
    place_of_record,
)
from raftify.objects.prefixes import CORRECTION_PREFIX
from raftify.objects.store.pages import PageRequest
from raftify.objects.store.records import MAX_KEY_BYTES
from raftify.objects.values.json.records import FieldJson
from raftify.raft.client import RaftServiceClient
from raftify.raft.client.session import Session

#: The number of the unchanged lines that are shown before and after a changed one.
_CONTEXT_LINES: Final = 50
#: A validator that stops its leader must not stop each next leader, too.
_MAX_ATTEMPTS: Final = 2


class _Document(Struct, forbid_unknown_fields=True):
    """The output of `record get`. The key and the value stay text, so that no digit is lost."""

    table: str
    value: Raw
    key: Raw = Raw()
    etag: str = ""


@dataclass(frozen=True)
class _Record:
    """A record as it was read. `data` is None if it does not exist."""

    shape: bytes
    field: FieldJson
    key: bytes
    data: bytes | None

    @property
    def etag(self) -> str:
        return etag_of(self.shape, self.field.name, self.key, self.data)

    @property
    def place(self) -> str:
        return place_of_record(self.shape, self.field.name, self.key)

    def correction(self, value: str | None) -> Correction:
        return Correction(self.field.name, self.key, value, self.etag)

    def lines(self, data: bytes | None) -> list[str]:
        """Return the JSON of a value of this record."""
        return [] if data is None else json_text(self.field.show_value(data), indent=2).split("\n")


async def get_record(arguments: argparse.Namespace) -> None:
    """Print the document of the record that `--table` and `--at` select."""
    async with open_source(arguments) as read:
        record = await _read(read, arguments.table, partial(_key_in_words, arguments.at or []))
    if record.data is None:
        raise Rejected(f"{record.place} does not exist")
    keys = record.field.key
    document = {
        "table": record.field.name,
        **({} if keys is None else {"key": keys.show(record.key)}),
        "value": record.field.show_value(record.data),
        "etag": record.etag,
    }
    print(json_text(document, indent=None if arguments.raw else 2))


def put_record(arguments: argparse.Namespace) -> None:
    """Store the value in the document `arguments.file`."""
    document = _read_document(arguments)
    value = bytes(document.value).decode()
    with asyncio.Runner() as runner:
        record, trial = runner.run(_try_put(arguments, document, value))
        if not trial.has_effect:
            _print_result(arguments, record, "already has this value", is_changed=False)
            return
        _show_and_confirm(arguments, record, trial.record)
        runner.run(_change(arguments, record.correction(value)))
    _print_result(arguments, record, "is inserted" if record.data is None else "is replaced")


def delete_record(arguments: argparse.Namespace) -> None:
    """Delete the record that `--table` and `--at` select."""
    with asyncio.Runner() as runner:
        record = runner.run(_try_delete(arguments))
        _show_and_confirm(arguments, record, None)
        runner.run(_change(arguments, record.correction(None)))
    _print_result(arguments, record, "is deleted")


def _read_document(arguments: argparse.Namespace) -> _Document:
    is_piped = arguments.file == Path("-")
    if is_piped and not arguments.yes:
        raise ConfigError("standard input is needed for the confirmation: pass a file, or --yes")
    data = sys.stdin.buffer.read() if is_piped else arguments.file.read_bytes()
    try:
        # An editor of Windows can begin the file with a byte order mark.
        return json.decode(data.decode("utf-8-sig"), type=_Document)
    except (MsgspecError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"{arguments.file} is not a document from `record get`: {error}. It needs the form "
            '{"table": ..., "key": ..., "value": ..., "etag": ...}'
        ) from None


async def _try_put(
    arguments: argparse.Namespace, document: _Document, value: str
) -> tuple[_Record, Corrected]:
    """Return the stored record, and the result of a trial with the new value."""
    async with open_client(arguments) as client:
        key_of = partial(_key_in_json, bytes(document.key))
        record = await _read(query_pages(client), document.table, key_of)
        trial = structs.replace(record.correction(value), is_trial=True)
        if document.etag == record.etag or (not document.etag and record.data is None):
            return record, await send_correction(client, trial, arguments.timeout)
        # An earlier run of this command can have stored the value.
        with suppress(CommandFailed):
            if not (result := await send_correction(client, trial, arguments.timeout)).has_effect:
                return record, result
    if not document.etag:
        raise Rejected(
            f'{record.place} exists, but a document without "etag" only inserts: begin with the '
            "document from `record get`"
        )
    if record.data is None:
        raise Rejected(f'{record.place} does not exist: to insert it, remove "etag"')
    raise _changed_since(record)


async def _try_delete(arguments: argparse.Namespace) -> _Record:
    async with open_client(arguments) as client:
        key_of = partial(_key_in_words, arguments.at or [])
        record = await _read(query_pages(client), arguments.table, key_of)
        if record.data is None:
            raise Rejected(f"{record.place} does not exist, so this command has deleted nothing")
        if arguments.etag not in ("", record.etag):
            raise _changed_since(record)
        trial = structs.replace(record.correction(None), is_trial=True)
        await send_correction(client, trial, arguments.timeout)
    return record


def _changed_since(record: _Record) -> Rejected:
    return Rejected(
        f"{record.place} has changed since `record get`, or a release has changed the class. This "
        "command had no effect: get the record again, and repeat the change"
    )


async def _read(read: ReadPage, name: str, key_of: Callable[[FieldJson], bytes]) -> _Record:
    """Read the shape, and then the record of the field `name` with the key from `key_of`."""
    first = await read(PageRequest(limit=1))
    fields = complete_shape(first).fields
    if name not in fields:
        raise ConfigError(f"there is no field {name!r}: use {', '.join(fields)}")
    field = FieldJson(name, fields[name])
    key = key_of(field)
    if len(name.encode() + key) >= MAX_KEY_BYTES:
        raise ConfigError(f"the key is too long for {name}")
    page = await read(PageRequest(name, key, key + b"\0", limit=1))
    if page.shape is None or page.shape != first.shape:
        raise Upgrading("an upgrade has just changed the shape: repeat the command")
    return _Record(page.shape, field, key, dict(page.records).get(key))


def _key_in_words(words: list[str], field: FieldJson) -> bytes:
    _check_has_key(field, "--at", is_given=bool(words))
    return b"" if field.key is None else field.key.parse_words(words)


def _key_in_json(text: bytes, field: FieldJson) -> bytes:
    _check_has_key(field, '"key"', is_given=bool(text))
    return b"" if field.key is None else field.key.parse(text)


def _check_has_key(field: FieldJson, argument: str, *, is_given: bool) -> None:
    if field.key is None and is_given:
        raise ConfigError(f"{field.name} is not a table, so it has no keys: remove {argument}")
    if field.key is not None and not is_given:
        raise ConfigError(f"{field.name} is a table: select a record with {argument}")


def _show_and_confirm(arguments: argparse.Namespace, record: _Record, new: bytes | None) -> None:
    """Print the old value with "-" and the new one with "+". Ask the operator unless `--yes`."""
    before = record.lines(record.data)
    after = record.lines(new)
    # The first three lines have only the names of files, and the numbers of lines.
    lines = [*islice(unified_diff(before, after, n=_CONTEXT_LINES, lineterm=""), 3, None)]
    if not lines:
        lines = [f" {line}" for line in before]
        lines.append("Only a part that JSON does not show changes, such as a secret.")
    output = sys.stderr if arguments.raw else sys.stdout
    print(printable(record.place), *lines, sep="\n", file=output, flush=True)
    if not arguments.yes:
        confirm("Delete this record?" if new is None else "Store this value?")


async def _change(arguments: argparse.Namespace, correction: Correction) -> None:
    async with open_client(arguments) as client:
        await send_correction(client, correction, arguments.timeout)


async def send_correction(
    client: RaftServiceClient, correction: Correction, timeout: float
) -> Corrected:
    """Have the leader run `correction` at most once, and return its result or raise its error."""

    def send(data: bytes, *, timeout: float | None) -> Awaitable[bytes]:
        return client.request(CORRECTION_PREFIX + data, timeout=timeout)

    session = Session(send, timeout, max_attempts=_MAX_ATTEMPTS, find_leader=client.read_index)
    request = correction.encode()
    response = await run_through_upgrade(
        lambda left: session.propose(request, timeout=left), timeout
    )
    return Corrected.decode(response)


def _print_result(
    arguments: argparse.Namespace, record: _Record, text: str, *, is_changed: bool = True
) -> None:
    keys = record.field.key
    values = {
        "table": record.field.name,
        "key": None if keys is None else keys.show(record.key),
        "changed": is_changed,
    }
    print_result(values, f"{record.place} {text}", raw=arguments.raw)
