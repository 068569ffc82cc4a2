"""Run one node of the key-value store."""

from __future__ import annotations

import argparse
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from examples.kvstore.store import KvStore
from examples.kvstore.web import KvApi
from examples.support.program import add_common_options, add_node_options, listen, run_program
from examples.support.web import serve_http
from raftify import Config, LmdbStorage, Raft, ReservedId

LOG_PREFIX = "./logs/kvstore-"
#: How long a node waits for the others, in seconds.
START_SECONDS = 60.0


def main() -> int:
    """Return the exit code, see `examples.support.program`."""
    parser = argparse.ArgumentParser(prog="python -m examples.kvstore", description=__doc__)
    add_node_options(parser, log_prefix=LOG_PREFIX, manual_start=True)
    parser.add_argument(
        "--http-addr", required=True, metavar="HOST:PORT", help="address of the HTTP API"
    )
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
    log_dir = arguments.log_dir or LOG_PREFIX + arguments.raft_addr.replace(":", "-")
    start = open_node if arguments.id is None else bootstrap_node
    with listen("--http-addr", arguments.http_addr) as listener:
        async with start(arguments, config, log_dir) as raft:
            api = KvApi(raft, arguments.raft_addr, arguments.http_addr)
            await serve_http(raft, api.create_app(), listener)


@asynccontextmanager
async def open_node(
    arguments: argparse.Namespace, config: Config, log_dir: str
) -> AsyncIterator[Raft[KvStore]]:
    """The automatic start: resume, join, or create a cluster with the nodes in `--cluster`."""
    async with Raft.open(
        KvStore(),
        address=arguments.raft_addr,
        cluster=arguments.cluster,
        data_dir=log_dir,
        # The membership contains the names, so every node knows all HTTP addresses.
        name=arguments.http_addr,
        config=config,
    ) as raft:
        await raft.ready(timeout=START_SECONDS)
        yield raft


def bootstrap_node(arguments: argparse.Namespace, config: Config, log_dir: str) -> Raft[KvStore]:
    """The manual start: resume, or wait for /init on this node or /add-learner on a member."""
    # A plain id would make each new node create a cluster at once.
    node_id = ReservedId(arguments.id)
    storage = LmdbStorage.create(log_dir, config)
    return Raft.bootstrap(node_id, arguments.raft_addr, storage, KvStore(), config)


if __name__ == "__main__":
    sys.exit(main())
