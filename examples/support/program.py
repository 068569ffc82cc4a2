"""The options, the start of a node, the signals and the exit codes that the example programs share.

Exit codes: 0 after Ctrl-C, after SIGTERM, or if the node has left the cluster; 1 if the node
failed; 2 if an argument is invalid, or an address or the directory is in use. An error is printed
as one line on standard error.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TypeVar

import raftify
from raftify import AbstractStateMachine, Config, LmdbStorage, Raft
from raftify.errors import AddressInUse, ConfigError, RaftifyError, StorageLocked

Machine = TypeVar("Machine", bound=AbstractStateMachine)

#: How long a node waits for the others, in seconds.
START_SECONDS = 60.0
#: The default Raft port of a node is its HTTP port plus this number.
RAFT_PORT_OFFSET = 1000
MAX_PORT = 65535


class StartupError(Exception):
    """The node could not start. The program prints the message and exits with code 2."""


def run_program(name: str, program: Coroutine[None, None, None], *, verbose: bool) -> int:
    """Run `program` until it returns or is cancelled by a signal. Return the exit code."""
    logging.basicConfig(
        level=logging.INFO if verbose else logging.WARNING,
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
    )
    raftify.tune_interpreter()
    try:
        with asyncio.Runner(loop_factory=raftify.new_event_loop) as runner:
            runner.run(_run_until_signal(program))
    except StartupError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return 2
    except RaftifyError as error:
        print(f"{name}: {type(error).__name__}: {error}", file=sys.stderr)
        return 2 if isinstance(error, AddressInUse | ConfigError | StorageLocked) else 1
    return 0


async def _run_until_signal(program: Coroutine[None, None, None]) -> None:
    task = asyncio.create_task(program)
    if sys.platform != "win32":  # there, asyncio.Runner cancels this task after Ctrl-C
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task


def listen(option: str, address: str) -> socket.socket:
    """Return a socket that listens on `address`, the value of the command-line `option`.

    Open the socket before the node joins a cluster. Otherwise a node that cannot serve HTTP would
    become a member, exit, and remain in the membership as a voter that is down.

    Raises:
        StartupError: the address is invalid or in use.
    """
    try:
        host, port = split_address(address)
        family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
        return socket.create_server((host.strip("[]"), port), family=family)
    except RaftifyError as error:
        raise StartupError(f"{option}: {error}") from error
    except OSError as error:
        raise StartupError(f"{option}: cannot listen on {address}: {error.strerror}") from error


def add_common_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--tick", type=float, metavar="SECONDS",
        help="interval of the Raft clock; an election starts after about 10 ticks without a leader",
    )  # fmt: skip
    parser.add_argument("--verbose", action="store_true", help="log messages of level INFO")


def add_node_options(parser: argparse.ArgumentParser, *, log_prefix: str) -> None:
    """Add the options for the address, the first start and the directory of a node."""
    parser.add_argument(
        "--http-addr", required=True, metavar="HOST:PORT", help="address of the HTTP API"
    )
    start = parser.add_mutually_exclusive_group(required=True)
    start.add_argument(
        "--cluster", metavar="HOST:PORT,...",
        help="raft addresses of all nodes; the same on each node and at every start",
    )  # fmt: skip
    start.add_argument(
        "--id", type=int, metavar="N",
        help="start with this node id, and wait for /init or /add-learner; add ids in "
        "ascending order, and never reuse an id",
    )  # fmt: skip
    parser.add_argument(
        "--log-dir", metavar="DIR",
        help=f"directory of the log and the snapshots (default: {log_prefix}HOST-PORT)",
    )  # fmt: skip
    parser.set_defaults(log_prefix=log_prefix)


def add_raft_addr(parser: argparse.ArgumentParser) -> None:
    """Add the option for the port of gRPC, which `start_node` uses."""
    parser.add_argument(
        "--raft-addr", metavar="HOST:PORT",
        help=f"address for the other nodes (default: the HTTP port plus {RAFT_PORT_OFFSET})",
    )  # fmt: skip


def load_config(defaults: Mapping[str, object], **options: object) -> Config:
    """Return the settings of a node. Raise ConfigError if one is invalid, or would have no effect.

    An option of the command line takes precedence over its variable RAFTIFY_*, and the variable
    over the `defaults` of the program. An option that the user has not given is None.
    """
    for variable, option in (
        ("RAFTIFY_LOG_DIR", "--log-dir"),
        ("RAFTIFY_INITIAL_PEERS", "--cluster"),
    ):
        if os.environ.get(variable):
            raise ConfigError(f"{variable} has no effect in this program: use {option}")
    return Config.load(environment={**_variables(defaults), **os.environ, **_variables(options)})


def _variables(settings: Mapping[str, object]) -> dict[str, str]:
    return {
        f"RAFTIFY_{name.upper()}": str(value)
        for name, value in settings.items()
        if value is not None
    }


def log_dir_of(arguments: argparse.Namespace, raft_addr: str) -> str:
    return arguments.log_dir or f"{arguments.log_prefix}{raft_addr.replace(':', '-')}"


def split_address(address: str) -> tuple[str, int]:
    """Return the host and the port. Raise ConfigError unless `address` is `host:port`."""
    found = re.fullmatch(r"([\w.-]{1,253}|\[[\da-fA-F:.]+\]):(\d{1,5})", address, re.ASCII)
    if found is None or not 1 <= int(found[2]) <= MAX_PORT:
        raise ConfigError(f"invalid address {address!r:.80}: write it as 'host:port'")
    return found[1], int(found[2])


def default_raft_addr(http_addr: str) -> str:
    """Return the Raft address of a node without --raft-addr. Raise ConfigError if there is none."""
    host, http_port = split_address(http_addr)
    port = http_port + RAFT_PORT_OFFSET
    if port > MAX_PORT:
        raise ConfigError(f"the default Raft port {port} is too high: give a Raft address, too")
    return f"{host}:{port}"


def raft_addr_of(arguments: argparse.Namespace) -> str:
    return arguments.raft_addr or default_raft_addr(arguments.http_addr)


@asynccontextmanager
async def start_node(
    machine: Machine, arguments: argparse.Namespace, config: Config
) -> AsyncIterator[Raft[Machine]]:
    """Run a node inside the block. A node with data resumes.

    With --id, a new node waits for /init, or for /add-learner on a member. With --cluster, it joins
    those nodes or creates a cluster with them.
    """
    raft_addr = raft_addr_of(arguments)
    log_dir = log_dir_of(arguments, raft_addr)
    if arguments.id is not None:
        # No node is in `initial_peers`, so node 1 waits, too.
        config = replace(config, initial_peers={})
        storage = LmdbStorage.create(log_dir, config)
        async with Raft.bootstrap(arguments.id, raft_addr, storage, machine, config) as raft:
            yield raft
    else:
        async with Raft.open(
            machine,
            address=raft_addr,
            cluster=arguments.cluster,
            data_dir=log_dir,
            # The membership contains the names, so every node knows all HTTP addresses.
            name=arguments.http_addr,
            config=config,
        ) as raft:
            await raft.ready(timeout=START_SECONDS)
            yield raft
