"""Run one node of the key-value store."""

from __future__ import annotations

import argparse
import sys

from examples.kvstore.store import KvStore
from examples.kvstore.web import KvApi
from examples.support.program import (
    add_common_options,
    add_node_options,
    listen,
    raft_addr_of,
    run_program,
    start_node,
)
from examples.support.web import serve_http
from raftify import Config

LOG_PREFIX = "./logs/kvstore-"


def main() -> int:
    """Return the exit code, see `examples.support.program`."""
    parser = argparse.ArgumentParser(prog="python -m examples.kvstore", description=__doc__)
    add_node_options(parser, log_prefix=LOG_PREFIX)
    parser.add_argument(
        "--cluster-id", default="kvstore", metavar="NAME",
        help="nodes reject members of clusters with another name (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--snapshot-entries", type=int, default=10_000, metavar="COUNT",
        help="create a snapshot after this number of log entries; 0 disables it",
    )  # fmt: skip
    add_common_options(parser)
    arguments = parser.parse_args()
    return run_program("kvstore", run(arguments), verbose=arguments.verbose)


async def run(arguments: argparse.Namespace) -> None:
    config = Config(
        tls=Config.load().tls,
        tick_interval=arguments.tick,
        cluster_id=arguments.cluster_id,
        snapshot_entries=arguments.snapshot_entries,
    )
    with listen("--http-addr", arguments.http_addr) as listener:
        async with start_node(KvStore(), arguments, config) as raft:
            api = KvApi(raft, raft_addr_of(arguments), arguments.http_addr)
            await serve_http(raft, api.create_app(), listener)


if __name__ == "__main__":
    sys.exit(main())
