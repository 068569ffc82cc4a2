"""A client of etcd that uses the next member after an error. `node.py` has the commands."""

from __future__ import annotations

import asyncio
import sys
from collections import deque

import grpc

from benchmarks.load import PAYLOAD
from benchmarks.peers.etcd_calls import etcd_method
from benchmarks.process import Setup, cpu, run_process
from examples.support.children import serve_commands

#: The same as `writeTimeout` in systems/etcd/main.go, which has the reason.
_TIMEOUT_SECONDS = 0.02 if "short-timers" in sys.argv else 0.2
#: With the default back-off of gRPC, a restarted member could be unreachable at the next fault.
_OPTIONS = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 100)]


async def run_client(setup: Setup) -> None:
    # The second half of the addresses is for the peers.
    addresses = setup.addresses[: len(setup.addresses) // 2]
    channels = [grpc.aio.insecure_channel(address, _OPTIONS) for address in addresses]
    puts = deque(etcd_method(channel, "Put") for channel in channels)
    puts.rotate(-setup.index)

    async def try_write() -> str | None:
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                await puts[0](key=b"key", value=PAYLOAD)
        except (grpc.RpcError, TimeoutError) as error:
            puts.rotate(-1)
            return type(error).__name__
        return None

    await serve_commands({"cpu": cpu, "try_write": try_write})


if __name__ == "__main__":
    run_process(run_client)
