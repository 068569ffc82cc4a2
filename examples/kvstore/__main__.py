"""Run one node of the key-value store."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

import aiohttp

from examples.kvstore.log_store import SqliteStore
from examples.kvstore.network import HttpNetwork
from examples.kvstore.store import KvStore
from examples.kvstore.web import KvApi
from examples.support.program import (
    START_SECONDS,
    add_common_options,
    add_node_options,
    listen,
    load_config,
    log_dir_of,
    run_program,
)
from examples.support.web import announce, serving
from raftify import Config, KeyValueStorage, Raft

LOG_PREFIX = "./logs/kvstore-"
DEFAULTS = {"cluster_id": "kvstore", "snapshot_entries": 10_000}


def main() -> int:
    """Return the exit code, see `examples.support.program`."""
    parser = argparse.ArgumentParser(prog="python -m examples.kvstore", description=__doc__)
    add_node_options(parser, log_prefix=LOG_PREFIX)
    parser.add_argument(
        "--cluster-id", metavar="NAME",
        help="nodes reject members of clusters with another name (default: kvstore)",
    )  # fmt: skip
    parser.add_argument(
        "--snapshot-entries", type=int, metavar="COUNT",
        help="create a snapshot after this number of log entries; 0 disables it",
    )  # fmt: skip
    add_common_options(parser)
    arguments = parser.parse_args()
    return run_program("kvstore", run(arguments), verbose=arguments.verbose)


async def run(arguments: argparse.Namespace) -> None:
    config = create_config(arguments)
    with listen("--http-addr", arguments.http_addr) as listener:
        async with aiohttp.ClientSession() as session:
            raft = create_node(arguments, config, HttpNetwork(session))
            app = KvApi(
                raft,
                arguments.http_addr,
                is_protected=config.tls is not None,  # a secret also sets `tls`
                finds_cluster=bool(arguments.cluster),
            ).create_app()
            # The server starts first and stops last, because the node needs it to hear the others.
            async with serving(app, listener), raft:
                if arguments.cluster:
                    await raft.ready(timeout=START_SECONDS)
                announce(raft, listener)
                await raft.wait_until_stopped()


def create_config(arguments: argparse.Namespace) -> Config:
    config = load_config(
        DEFAULTS,
        tick_interval=arguments.tick,
        cluster_id=arguments.cluster_id,
        snapshot_entries=arguments.snapshot_entries,
    )
    if config.tls is None and arguments.http_addr.startswith(("127.", "localhost:")):
        # On loopback, the route /raft needs no more protection than the other routes.
        return replace(config, insecure=True)
    return config


def create_node(
    arguments: argparse.Namespace, config: Config, network: HttpNetwork
) -> Raft[KvStore]:
    """Return a node with the custom storage and transport. A node with data resumes."""
    address = arguments.http_addr
    log_dir = log_dir_of(arguments, address)
    if arguments.cluster:
        return Raft.open(
            KvStore(),
            address=address,
            cluster=arguments.cluster,
            data_dir=log_dir,
            backend=SqliteStore,
            network=network,
            config=config,
        )
    # No node is in `initial_peers`, so each new node waits for /init or /add-learner.
    config = replace(config, initial_peers={})
    storage = KeyValueStorage.create(SqliteStore, log_dir, config)
    return Raft.bootstrap(arguments.id, address, storage, KvStore(), config, network=network)


if __name__ == "__main__":
    sys.exit(main())
