"""The arguments of `raftify-cli describe tables` and `describe records`.

`tables.py` runs these commands. It is imported only then, because it loads the replicated objects,
which would delay the start of all other commands.
"""

from __future__ import annotations

import argparse
from typing import Final

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_address, add_command, log_index

#: Default time limit of requests to a node, in seconds.
_TIMEOUT: Final = 5.0
_DETAILS: Final = (
    "The class is not needed. ADDR can also be a data directory or a backup file: the records are "
    "then built in the temporary directory, which needs space for them."
)


def add_tables(group: Commands) -> None:
    purpose = "show the fields and tables of a State class"
    _add_source(add_command(group, "tables", purpose, _tables, details=_DETAILS))


def add_records(group: Commands) -> None:
    records = add_command(
        group,
        "records",
        "show the records of a table, or a field",
        _records,
        details=f"{_DETAILS}\n\nA long list from a cluster can have records from different "
        "moments. Each client can read all records in this way, also a read-only client.",
    )
    add = records.add_argument
    add("--table", required=True, metavar="NAME", help="as in `describe tables`")
    for option, end in (("--from", "first"), ("--to", "last")):
        purpose = f"the {end} key; for a tuple, repeat it for the first items"
        add(option, dest=end, action="append", metavar="KEY", help=purpose)
    add("--reverse", action="store_true", help="begin with the last key")
    add("--limit", type=log_index, default=100, metavar="N", help="default: 100; 0 shows all")
    _add_source(records)


def _add_source(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--stale", action="store_true", help="read the first member's state, without a leader")
    add("--until", type=log_index, metavar="INDEX", help="show the state after this entry")
    add_address(parser, timeout=_TIMEOUT, or_path=True)


def _tables(arguments: argparse.Namespace, _defaults: Decoders) -> None:
    from raftify_objects.cli.describe.tables import describe_tables  # noqa: PLC0415 - it delays the start

    describe_tables(arguments)


def _records(arguments: argparse.Namespace, _defaults: Decoders) -> None:
    from raftify_objects.cli.describe.tables import describe_records  # noqa: PLC0415 - it delays the start

    describe_records(arguments)
