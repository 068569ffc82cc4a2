"""Run a node of the key-value store.

A node with an empty directory cannot tell a first start from a lost disk. So a start never creates
a cluster. Only --create does that, and the program then exits.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import signal
import socket
import sys
from contextlib import closing, suppress
from dataclasses import replace

from raftify import Config, LmdbStorage, Raft
from raftify.errors import AddressInUse, ConfigError, JoinRejected, RaftifyError, StorageLocked

from .store import HashStore
from .web import serve_http

#: How long a node waits for the others, in seconds.
START_SECONDS = 60.0


async def run_node(options: argparse.Namespace, listener: socket.socket) -> None:
    """Resume or join a cluster, and serve HTTP until the node stops. Or only create a cluster."""
    config = Config.load()  # the variables RAFTIFY_*
    if options.tick is not None:
        config = replace(config, tick_interval=options.tick)
    log_dir = options.log_dir or "logs/" + options.raft_addr.replace(":", "-")
    if not options.peer_addr:
        check_directory(log_dir, config, create=options.create)

    async with Raft.open(
        HashStore(),
        address=options.raft_addr,
        cluster=options.peer_addr or options.raft_addr,
        data_dir=log_dir,
        create=options.create,
        config=config,
    ) as raft:
        await raft.ready(timeout=START_SECONDS)
        if options.create:
            # After a lost directory, the other members can call this node. It then joins them.
            action = "created a cluster" if raft.get_id() == 1 else "joined an existing cluster"
            print(f"{action} in {log_dir}. Start the node without --create")
        else:
            # A secret also sets `tls`.
            await serve_http(raft, listener, is_protected=config.tls is not None)


def check_directory(log_dir: str, config: Config, *, create: bool) -> None:
    """Raise ConfigError unless the directory is empty for --create, and has a cluster otherwise."""
    with closing(LmdbStorage.create(log_dir, config)) as storage:
        has_cluster = bool(storage.membership().conf_state.voters)
    # A script that passes --create at each start would create a second cluster after a lost disk.
    if create and has_cluster:
        raise ConfigError(f"{log_dir} has a cluster already: remove --create")
    if not create and not has_cluster:
        raise ConfigError(
            f"{log_dir} has no cluster. If the cluster exists, join it with --peer-addr. For a new "
            "cluster, run this command once with --create"
        )


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--raft-addr", required=True, help="host:port for nodes and clients")
    start = parser.add_mutually_exclusive_group()
    start.add_argument("--peer-addr", help="host:port of one or more members, with commas")
    start.add_argument("--create", action="store_true", help="create a new cluster, and exit")
    parser.add_argument("--web-server", required=True, help="host:port of the HTTP API")
    parser.add_argument("--log-dir", help="directory for the data (default: logs/HOST-PORT)")
    parser.add_argument("--tick", type=float, help="seconds between two Raft ticks")
    parser.add_argument("--verbose", action="store_true", help="log messages of level INFO")
    return parser.parse_args()


def listen(text: str) -> socket.socket:
    """Return a socket for the HTTP API. Raise ConfigError if the address cannot be used."""
    host, _, port = text.rpartition(":")
    if not (host and port.isdecimal()):
        raise ConfigError(f"--web-server: cannot listen on {text}: write it as 'host:port'")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        return socket.create_server((host.strip("[]"), int(port)), family=family)
    except (OverflowError, OSError) as error:
        raise ConfigError(f"--web-server: cannot listen on {text}: {error}") from error


async def run_until_signal(options: argparse.Namespace) -> None:
    # The port opens first. A node that fails after its join would remain a voter that is down.
    with listen(options.web_server) as listener:
        node = asyncio.create_task(run_node(options, listener))
        if sys.platform != "win32":
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, node.cancel)
        with suppress(asyncio.CancelledError):  # after SIGTERM or Ctrl-C
            await node


def main() -> int:
    """Return the exit code: 0 after a stop, 1 if the node has failed, 2 for a wrong option."""
    options = parse_options()
    logging.basicConfig(
        level=logging.INFO if options.verbose else logging.WARNING,
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
    )
    try:
        asyncio.run(run_until_signal(options))
    except RaftifyError as error:
        print(f"memstore: {type(error).__name__}: {error}", file=sys.stderr)
        if isinstance(error, AddressInUse | ConfigError | JoinRejected | StorageLocked):
            return 2
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
