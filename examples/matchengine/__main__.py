"""Run a node of the matching engine."""

from __future__ import annotations

import argparse
import sys

from examples.matchengine.machine import MatchMachine
from examples.matchengine.web.routes import MatchApi
from examples.matchengine.web.stream import TradeStreams
from examples.support.cluster_api import ClusterApi
from examples.support.program import (
    add_common_options,
    add_node_options,
    add_raft_addr,
    listen,
    load_config,
    raft_addr_of,
    run_program,
    start_node,
)
from examples.support.web import serve_http

LOG_PREFIX = "./logs/matchengine-"
DEFAULTS = {"cluster_id": "matchengine", "snapshot_entries": 100_000}


def main() -> int:
    """Return the exit code, see `examples.support.program`."""
    parser = argparse.ArgumentParser(prog="python -m examples.matchengine", description=__doc__)
    add_node_options(parser, log_prefix=LOG_PREFIX)
    add_raft_addr(parser)
    parser.add_argument(
        "--snapshot-entries", type=int, metavar="COUNT",
        help="create a snapshot after this number of log entries; 0 disables it",
    )  # fmt: skip
    add_common_options(parser)
    arguments = parser.parse_args()
    return run_program("matchengine", run(arguments), verbose=arguments.verbose)


async def run(arguments: argparse.Namespace) -> None:
    config = load_config(
        DEFAULTS, tick_interval=arguments.tick, snapshot_entries=arguments.snapshot_entries
    )
    with listen("--http-addr", arguments.http_addr) as listener:
        async with (
            start_node(MatchMachine(), arguments, config) as raft,
            TradeStreams(raft) as streams,
        ):
            app = MatchApi(raft, streams).create_app()
            cluster = ClusterApi(
                raft,
                raft_addr_of(arguments),
                arguments.http_addr,
                is_protected=config.tls is not None,  # a secret also sets `tls`
            )
            app.routes.extend(cluster.routes())
            await serve_http(raft, app, listener, on_shutdown=streams.close)


if __name__ == "__main__":
    sys.exit(main())
