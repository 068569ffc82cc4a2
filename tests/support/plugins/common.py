"""A pytest plugin with the settings and the fixtures of all tests."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# These imports also compile raftify once, before xdist starts its workers.
from raftify.node.start.discovery import Discovery
from tests.support.local_cluster import LocalCluster, LocalNode

# Config.load reads all variables RAFTIFY_* as settings, also in the programs that tests start.
if "RAFTIFY_CONFORMANCE" in os.environ:
    os.environ["CONFORMANCE_FILES"] = os.environ.pop("RAFTIFY_CONFORMANCE")

# Tests do not measure time: the machine may be busy.
settings.register_profile("raftify", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("raftify")

# With the default of 700 objects, the garbage collector takes 7 % of the time of the tests.
gc.set_threshold(20_000)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the collected tests and their modules from the garbage collector.

    They are never freed, and each full collection would need half a second to visit them.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture
def no_listening(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the only voter lead at once. It would first wait for the calls of another cluster."""
    original = Discovery.has_listened

    def has_listened(discovery: Discovery, **options: float) -> bool:
        return discovery._state.is_only_voter or original(discovery, **options)

    monkeypatch.setattr(Discovery, "has_listened", has_listened)


@pytest.fixture
async def node(tmp_path: Path, no_listening: None) -> AsyncIterator[LocalNode]:
    """The leader of a cluster of one real node."""
    async with LocalCluster(tmp_path) as cluster:
        yield await cluster.bootstrap()


@pytest.fixture(autouse=True, scope="session")
def _no_profile() -> None:
    """A command without an address must not reach the developer's own cluster."""
    for name in ("ADDRESS", "CLUSTER_ID", "SECRET", "SECRET_FILE", "INSECURE", "TLS__DIRECTORY"):
        os.environ.pop(f"RAFTIFY_{name}", None)
    os.environ["RAFTIFY_PROFILE"] = os.devnull


@pytest.fixture(autouse=True, scope="module")
def _stop_the_blocking_api() -> Iterator[None]:
    """End its thread. Later tests count threads, fork, and use gRPC on their own event loops."""
    yield
    loop_thread = sys.modules.get("raftify.api.blocking")
    for thread in threading.enumerate():
        if loop_thread and thread.name == loop_thread._LOOP_THREAD:
            loop = loop_thread._PROCESS.loop()
            loop_thread._PROCESS.reset()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            # The garbage collector can just have freed a client, which starts a task to close it.
            if tasks := asyncio.all_tasks(loop):
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks, timeout=1))
            loop.close()
