"""The arguments of `raftify-cli record`.

`records.py` runs these commands. It is imported only when one of them runs, because it loads the
replicated objects, which would delay the start of all other commands.
"""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from typing import Final

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_address, add_command, add_group

#: Default time limit of each request, in seconds. It leaves time for an election.
_TIMEOUT: Final = 30.0


def add_record(commands: Commands) -> None:
    group = add_group(commands, "record", "get, replace or delete one record of a State class")
    get = add_command(
        group,
        "get",
        "print one record as a JSON document for `record put`",
        _get,
        details="ADDR can also be a data directory or a backup file.",
    )
    # `open_source` reads these options, which this command does not have.
    get.set_defaults(until=None, stale=False)
    add_address(get, timeout=_TIMEOUT, or_path=True)
    _add_selection(get)
    put = add_command(
        group,
        "put",
        "store a changed document from `record get`",
        _put,
        details="The class checks the value. The command shows the change, and stores it only if "
        'the record is still the one that was read. A document without "etag" inserts a record.',
        changes=True,
    )
    add_address(put, timeout=_TIMEOUT)
    put.add_argument("file", type=Path, metavar="FILE", help="the document; - is standard input")
    delete = add_command(group, "delete", "show and delete one record", _delete, changes=True)
    add_address(delete, timeout=_TIMEOUT)
    _add_selection(delete)
    delete.add_argument("--etag", default="", help="only the record that `record get` has shown")
    for parser in (put, delete):
        parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _add_selection(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--table", required=True, metavar="NAME", help="a field, as in `describe tables`")
    add("--at", action="append", metavar="KEY", help="the key; repeat it for each item of a tuple")


def _get(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.records import get_record  # noqa: PLC0415 - it delays the start

    asyncio.run(get_record(arguments))


def _put(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.records import put_record  # noqa: PLC0415 - it delays the start

    put_record(arguments)


def _delete(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.records import delete_record  # noqa: PLC0415 - it delays the start

    delete_record(arguments)
