"""A node in its own process, controlled by commands on its standard input.

The node creates a cluster, joins the cluster of --peer, or resumes from its log. With --cluster, it
uses `Raft.open` and logs to a file beside its directory. Commands, one per line:

- `dump` prints the state of the node and of its state machine as JSON.
- `read` does the same after a linearizable read.
- `query` prints the response to an empty query.
- `snapshot` creates a snapshot.
- `store_id` prints the secret id of the store.
- `trim` returns unused memory of the allocators to the system.
- Any other line, or the end of the input, stops the node.

If the node fails, the last line of the output contains the error.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import gc
import importlib
import json
import logging
import sys
from dataclasses import replace

from raftify.api.raft import Raft
from raftify.concurrency.tasks import new_event_loop
from raftify.core.config import RaftConfig
from raftify.errors import RaftifyError
from raftify.settings.config import Config
from raftify.settings.peers import Peers
from raftify.settings.tls import TlsConfig
from raftify.storage.lmdb import LmdbStorage
from tests.support.inspection import inside
from tests.support.machines import Tally


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--address", required=True)
    parser.add_argument("--log-dir", required=True)
    parser.add_argument("--peer", default="")
    parser.add_argument("--node-id", type=int, default=1)
    parser.add_argument("--initial-peers", default="")
    parser.add_argument("--settings", default="{}")
    parser.add_argument("--machine", default="tests.support.machines:Tally")
    parser.add_argument("--cluster", nargs="*")
    parser.add_argument("--peer-address")
    parser.add_argument("--certificate")
    return parser.parse_args()


def respond(kind: str, value: object = None) -> None:
    print(json.dumps([kind, value]), flush=True)  # noqa: T201 - the test reads it


def config_of(arguments: argparse.Namespace) -> Config:
    peers = json.loads(arguments.initial_peers) if arguments.initial_peers else None
    settings = {"tick_interval": 0.05, "lmdb_map_size": 1 << 30, **json.loads(arguments.settings)}
    return Config(
        raft_config=RaftConfig(election_tick=10, heartbeat_tick=2),
        initial_peers=Peers({int(i): a for i, a in peers.items()}) if peers else None,
        **settings,
    )


async def start(
    arguments: argparse.Namespace, machine: Tally
) -> tuple[Raft[Tally], asyncio.Task[None]]:
    config = config_of(arguments)
    storage = LmdbStorage.create(arguments.log_dir, config)
    identity, ticket = storage.identity(), None
    node_id = identity.node_id if identity else arguments.node_id
    if arguments.peer and (identity is None or not storage.membership().is_member(node_id)):
        ticket = await Raft.request_id(arguments.address, arguments.peer, timeout=30)
        node_id = ticket.reserved_id
    raft = Raft.bootstrap(node_id, arguments.address, storage, machine, config)
    task = asyncio.create_task(raft.run())
    if ticket is not None:
        await raft.join_cluster([ticket], timeout=30)
    return raft, task


async def open_stdin() -> asyncio.StreamReader:
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return reader


async def main() -> None:
    arguments = parse()
    module, _, name = arguments.machine.partition(":")
    machine: Tally = getattr(importlib.import_module(module), name)()
    lines = await open_stdin()
    if arguments.cluster:
        await open_and_serve(arguments, machine, lines)
        return
    raft, task = await start(arguments, machine)
    await serve(raft, task, lines)
    await raft.quit()
    try:
        await task
    except RaftifyError as error:
        respond("failed", type(error).__name__)
        raise


async def open_and_serve(
    arguments: argparse.Namespace, machine: Tally, lines: asyncio.StreamReader
) -> None:
    logging.basicConfig(filename=f"{arguments.log_dir}.log", level=logging.INFO)
    tls = TlsConfig(directory=arguments.certificate) if arguments.certificate else None
    async with Raft.open(
        machine,
        address=arguments.address,
        peer_address=arguments.peer_address,
        cluster=arguments.cluster,
        data_dir=arguments.log_dir,
        config=replace(config_of(arguments), tls=tls),
    ) as raft:
        await raft.ready(timeout=30)
        task = asyncio.current_task()  # cancelled if the node fails
        assert task is not None
        await serve(raft, task, lines)


async def serve(raft: Raft[Tally], task: asyncio.Task[None], lines: asyncio.StreamReader) -> None:
    """Execute commands until the input or `task` ends."""
    respond("ready", raft.get_id())
    while not task.done():
        reading = asyncio.create_task(lines.readline())
        await asyncio.wait([reading, task], return_when=asyncio.FIRST_COMPLETED)
        if not reading.done():
            reading.cancel()
            break
        match reading.result().strip():
            case b"dump":
                respond("dump", describe(raft))
            case b"read":
                await raft.read_index(timeout=30)
                respond("read", describe(raft))
            case b"query":
                respond("query", (await raft.query(b"", timeout=30)).decode())
            case b"store_id":
                respond("store_id", inside(raft).store_id)
            case b"trim":
                respond("trim", trim())
            case b"snapshot":
                respond("snapshot", await raft.admin.make_snapshot())
            case _:
                break


def trim() -> bool:
    """Return freed memory to the system. Return False if the C library does not support this."""
    gc.collect()
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if malloc_trim is not None:
        malloc_trim(0)
    return malloc_trim is not None


def describe(raft: Raft[Tally]) -> dict[str, object]:
    machine = raft.state_machine()
    return {
        **raft.admin.inspect().as_dict(),
        "order": machine.order,
        "counts": machine.counts,
        "restored": machine.restored,
        "tasks": len(asyncio.all_tasks()),
    }


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(main())
