"""Run a node of the key-value store."""

from __future__ import annotations

import argparse
import sys

from examples.memstore.store import HashStore
from examples.memstore.web import serve_http
from examples.support.program import add_common_options, add_node_options, listen, run_program
from raftify import Config, Raft

LOG_PREFIX = "./logs/"
#: How long a node waits for the others, in seconds.
START_SECONDS = 60.0


def main() -> int:
    """Return the exit code, see `examples.support.program`."""
    parser = argparse.ArgumentParser(prog="python -m examples.memstore", description=__doc__)
    add_node_options(parser, log_prefix=LOG_PREFIX)
    parser.add_argument(
        "--web-server", required=True, metavar="HOST:PORT", help="address of the HTTP API"
    )
    add_common_options(parser)
    arguments = parser.parse_args()
    return run_program("memstore", run(arguments), verbose=arguments.verbose)


async def run(arguments: argparse.Namespace) -> None:
    config = Config(tls=Config.load().tls, tick_interval=arguments.tick)
    log_dir = arguments.log_dir or LOG_PREFIX + arguments.raft_addr.replace(":", "-")
    with listen("--web-server", arguments.web_server) as listener:
        async with Raft.open(
            HashStore(),
            address=arguments.raft_addr,
            cluster=arguments.cluster,
            data_dir=log_dir,
            config=config,
        ) as raft:
            await raft.ready(timeout=START_SECONDS)
            await serve_http(raft, listener)


if __name__ == "__main__":
    sys.exit(main())
