"""Run a node of the matching engine."""

from __future__ import annotations

import argparse
import sys

from examples.matchengine.machine import MatchMachine
from examples.matchengine.web.routes import MatchApi
from examples.matchengine.web.stream import TradeStreams
from examples.support.program import add_common_options, add_node_options, listen, run_program
from examples.support.web import serve_http
from raftify import Config, Raft

LOG_PREFIX = "./logs/matchengine-"
#: How long a node waits for the others, in seconds.
START_SECONDS = 60.0


def main() -> int:
    """Return the exit code, see `examples.support.program`."""
    parser = argparse.ArgumentParser(prog="python -m examples.matchengine", description=__doc__)
    add_node_options(parser, log_prefix=LOG_PREFIX)
    parser.add_argument(
        "--http-addr", required=True, metavar="HOST:PORT", help="address of the HTTP API"
    )
    parser.add_argument(
        "--snapshot-entries", type=int, default=100_000, metavar="COUNT",
        help="create a snapshot after this number of log entries; 0 disables it",
    )  # fmt: skip
    add_common_options(parser)
    arguments = parser.parse_args()
    return run_program("matchengine", run(arguments), verbose=arguments.verbose)


async def run(arguments: argparse.Namespace) -> None:
    config = Config(
        tls=Config.load().tls,
        tick_interval=arguments.tick,
        cluster_id="matchengine",
        snapshot_entries=arguments.snapshot_entries,
    )
    log_dir = arguments.log_dir or LOG_PREFIX + arguments.raft_addr.replace(":", "-")
    with listen("--http-addr", arguments.http_addr) as listener:
        async with (
            Raft.open(
                MatchMachine(),
                address=arguments.raft_addr,
                cluster=arguments.cluster,
                data_dir=log_dir,
                config=config,
            ) as raft,
            TradeStreams(raft) as streams,
        ):
            await raft.ready(timeout=START_SECONDS)
            app = MatchApi(raft, streams).create_app()
            await serve_http(raft, app, listener, on_shutdown=streams.close)


if __name__ == "__main__":
    sys.exit(main())
