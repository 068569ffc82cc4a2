"""Run a node of the key-value store."""

from __future__ import annotations

import argparse
import asyncio
import logging
import signal
import socket
import sys
from contextlib import suppress

from raftify import Config, LmdbStorage, Raft
from raftify.errors import AddressInUse, ConfigError, JoinRejected, RaftifyError, StorageLocked

from .store import HashStore
from .web import serve_http

FIRST_NODE_ID = 1
#: How long a node waits for the others, in seconds.
START_SECONDS = 60.0


async def run_node(options: argparse.Namespace, listener: socket.socket) -> None:
    """Resume, join a cluster or create one. Then serve HTTP until the node stops."""
    config = Config(tls=Config.load().tls, tick_interval=options.tick)
    log_dir = options.log_dir or "logs/" + options.raft_addr.replace(":", "-")
    storage = LmdbStorage.create(log_dir, config)

    ticket = None
    identity = storage.identity()
    voters = storage.membership().conf_state.voters
    if identity is not None and identity.node_id in voters:
        # A member needs no ticket, so it also starts while the node at --peer-addr is down.
        node_id = identity.node_id
    elif options.peer_addr:
        ticket = await Raft.request_id(
            options.raft_addr, options.peer_addr, config=config, timeout=START_SECONDS
        )
        node_id = ticket.reserved_id
    else:
        node_id = FIRST_NODE_ID

    async with Raft.bootstrap(node_id, options.raft_addr, storage, HashStore(), config) as raft:
        if ticket is not None:
            await raft.join_cluster([ticket], timeout=START_SECONDS)
        await raft.ready(timeout=START_SECONDS)
        # A secret also sets `tls`.
        await serve_http(raft, listener, is_protected=config.tls is not None)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--raft-addr", required=True, help="host:port for nodes and clients")
    parser.add_argument("--peer-addr", help="host:port of a member; omit it to create a cluster")
    parser.add_argument("--web-server", required=True, help="host:port of the HTTP API")
    parser.add_argument("--log-dir", help="directory for the data (default: logs/HOST-PORT)")
    parser.add_argument("--tick", type=float, default=0.1, help="seconds between two Raft ticks")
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
