"""The blocking forms of locks, elections, maps and queues."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, assert_type

import pytest

from raftify import blocking
from raftify.blocking import loop_thread
from raftify.coordination.store.operations import ALL, DeleteRange
from raftify.coordination.store.state import Coordination
from raftify.errors import ConfigError, NoLeader, ProposalTooLarge
from tests.support.coordination import single_node

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[blocking.Cluster]:
    with blocking.Cluster(partial(single_node, tmp_path_factory.mktemp("data"))) as opened:
        yield opened


def test_threads_share_a_lock(cluster: blocking.Cluster) -> None:
    lock, values = cluster.lock("a"), cluster.map("m", int)

    def add(_: int) -> None:
        with lock:
            values.set("n", assert_type(values.get("n", 0), int) + 1)
            with pytest.raises(ConfigError, match="reentrant"), lock:
                pass

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
        assert values.get("n") == 12
        semaphore = cluster.lock("s", count=2)
        with semaphore as first:
            second = pool.submit(semaphore.__enter__).result()
        assert (first.lost.is_set(), second.lost.is_set()) == (True, False)
        semaphore.__exit__(None, None, None)


def test_functions_run_in_the_calling_thread(cluster: blocking.Cluster) -> None:
    values, node = cluster.map("t", list[int]), vars(cluster)["__wrapped__"]._connection.caller

    def work(lease: blocking.Lease) -> list[int]:
        threads = values.update("k", lambda old: [*(old or []), threading.get_ident()])
        if len(threads) < 3:
            loop_thread.run(lambda: node.call(Coordination.delete, DeleteRange(b"z", ALL)))
            assert assert_type(lease.lost, threading.Event).wait(30)
        if len(threads) in (2, 4):
            raise NoLeader("ends `run` only with a valid lease")
        return threads

    assert cluster.election("z").run(work) == [threading.get_ident()] * 3
    with pytest.raises(NoLeader):
        cluster.election("z").run(work)
    assert next(cluster.election("z").watch()) is None
    assert next(values.watch(after=0)).value == [threading.get_ident()]


def test_another_thread_closes_a_watch(cluster: blocking.Cluster) -> None:
    """python-etcd3 #437."""
    values = cluster.map("closed", int)
    events, leaders = values.watch(after=values.set("k", 1) - 1), cluster.election("c").watch()
    with ThreadPoolExecutor(1) as pool:
        for watch in (events, leaders):
            next(watch)
            assert assert_type(watch.is_connected, bool)
            rest = pool.submit(list, watch)
            loop_thread.run(partial(until_waiting, watch))
            watch.close()
            assert (rest.result(30), watch.is_connected) == ([], False)


async def until_waiting(watch: Any) -> None:
    while watch._values._wait is None:  # noqa: ASYNC110 - the watch has no event for it
        await asyncio.sleep(0)


def test_the_exit_of_the_interpreter_does_not_acknowledge_a_job(
    cluster: blocking.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_thread._PROCESS, "blocks", [])
    queue = cluster.queue("q", int, max_attempts=2)
    queue.put(7)
    with pytest.raises(KeyboardInterrupt), queue.take():
        raise KeyboardInterrupt
    assert queue.take(wait=0).__enter__().attempt == 2
    loop_thread._PROCESS.end_blocks()
    assert [item.value for item in queue.dead_letters.items()] == [7]


def test_an_oversized_value_is_rejected_with_its_size(cluster: blocking.Cluster) -> None:
    cluster.map("large", str).set("k", "x" * 1_499_998)
    with pytest.raises(ProposalTooLarge, match="1500001 bytes"):
        cluster.queue("large", str).put("x" * 1_499_999)
