"""SIGTERM in real processes that run a node. The snapshot of a stop shows that it was clean."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from textwrap import dedent, indent
from typing import Any

import pytest

from raftify.testing.suites.child_process import subprocess_environment
from tests.support.ports import free_address
from tests.support.programs import program, read_until, without_fork_notices

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot send SIGTERM"),
]

KILLED = -signal.SIGTERM
#: Python handles a signal that arrives directly before a sleep only after that sleep.
SLEEP = "while True: time.sleep(3)"
PRELUDE = """
import asyncio, faulthandler, functools, logging, os, signal, sys, threading, time
from signal import SIG_DFL, SIG_IGN, SIGTERM, getsignal
import raftify
from raftify import Config, Raft, blocking
from tests.support.machines import PlainTally

print = functools.partial(print, flush=True)
ADDRESSES = sys.argv[1:]
logging.getLogger("raftify").setLevel(logging.ERROR)

def node(api=Raft, number=0, machine=PlainTally, cluster=None, **settings):
    me = ADDRESSES[number]
    return api.open(
        machine(), address=me, cluster=cluster or me, data_dir=f"data{number}",
        config=Config(**settings),
    )

class SlowStop(PlainTally):
    '''Its snapshot of the stop waits for a line of input.'''
    def snapshot(self):
        if self.counts:
            print("stopping")
            sys.stdin.readline()
        return super().snapshot()
"""
WITH_ASYNCIO = """
async def main():
    async with node({arguments}) as raft:
        await raft.propose(b"a", timeout=30)
{body}
    print("after the block")
{runner}.run(main())
"""
WITHOUT_ASYNCIO = """
with node(blocking.Raft, {arguments}) as raft:
    raft.propose(b"a", timeout=30)
{body}
print("after the block")
"""


def in_async_block(body: str, arguments: str = "", runner: str = "asyncio") -> str:
    body = indent(dedent(body), " " * 8)
    return f"import {runner}" + WITH_ASYNCIO.format(body=body, arguments=arguments, runner=runner)


def in_block(body: str, arguments: str = "") -> str:
    return WITHOUT_ASYNCIO.format(body=indent(dedent(body), " " * 4), arguments=arguments)


both_apis = pytest.mark.parametrize("block", [in_async_block, in_block])


@asynccontextmanager
async def started(directory: Path, *parts: str, **options: Any) -> AsyncIterator[Process]:
    """Run a program. The limit is below that of a stop, so no test passes only through that one."""
    source = PRELUDE + "".join(map(dedent, parts))
    arguments = "-W", "ignore", "-c", source, *(free_address() for _ in range(3))
    path = subprocess_environment()["PYTHONPATH"]
    running = program(*arguments, cwd=directory, PYTHONPATH=path, **options)
    async with running as process, asyncio.timeout(28):
        yield process


async def result(process: Process) -> tuple[int, list[str]]:
    """Return the exit status, and the rest of the output and of the errors."""
    assert process.stdout is not None
    output = await process.stdout.read()
    return await process.wait(), without_fork_notices(output.decode()).splitlines()


async def terminated(directory: Path, *parts: str) -> tuple[int, list[str]]:
    """Send SIGTERM when the program has printed `ready`."""
    async with started(directory, *parts) as process:
        await read_until(process, "ready\n")
        process.terminate()
        return await result(process)


async def finished(directory: Path, *parts: str, **options: Any) -> tuple[int, list[str]]:
    async with started(directory, *parts, **options) as process:
        return await result(process)


def clean_stops(directory: Path, nodes: str = "data*") -> int:
    return len(list(directory.glob(f"{nodes}/snapshots/*.stop")))


# -- the ways to run a node -----------------------------------------------------------------


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize(
    "wait",
    [
        "await asyncio.Event().wait()",
        "await raft.wait_until_stopped()",
        "while True: await raft.propose(b'a')",
    ],
)
async def test_async_with(tmp_path: Path, runner: str, wait: str) -> None:
    pytest.importorskip(runner)
    source = in_async_block(f"print('ready')\n{wait}", runner=runner)
    assert await terminated(tmp_path, source) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


@pytest.mark.parametrize(
    "wait",
    [
        SLEEP,
        "raft.wait_until_stopped()",
        "while True: raft.propose(b'a')",
        "import http.server; http.server.HTTPServer(('127.0.0.1', 0), None).serve_forever()",
    ],
)
async def test_blocking_with(tmp_path: Path, wait: str) -> None:
    assert await terminated(tmp_path, in_block(f"print('ready')\n{wait}")) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


async def test_the_node_can_use_a_lock_that_the_interrupted_code_holds(tmp_path: Path) -> None:
    setup = """
        logging.getLogger("raftify").setLevel(logging.INFO)
        logging.getLogger("raftify").addHandler(handler := logging.FileHandler(os.devnull))
    """
    body = """
        with handler.lock:
            signal.raise_signal(SIGTERM)
        time.sleep(100)
    """
    assert await finished(tmp_path, setup, in_block(body)) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


async def test_bootstrap_and_run(tmp_path: Path) -> None:
    source = """
        async def main():
            storage = raftify.LmdbStorage.create("data0")
            raft = Raft.bootstrap(1, ADDRESSES[0], storage, PlainTally())
            task = asyncio.create_task(raft.run())
            await raft.propose(b"a", timeout=30)
            print("ready")
            await task
            print("after run")
        asyncio.run(main())
    """
    assert await terminated(tmp_path, source) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


async def test_a_main_task_that_ends_before_its_node_keeps_the_status(tmp_path: Path) -> None:
    """`asyncio.run` then cancels the tasks of the node, so the snapshot can be missing."""
    source = """
        async def main():
            raft = node()
            task = asyncio.create_task(raft.run())
            await raft.propose(b"a", timeout=30)
            print("ready")
            while True:
                await raft.propose(b"a")
        asyncio.run(main())
    """
    assert await terminated(tmp_path, source) == (KILLED, [])


async def test_a_leader_transfers_its_leadership(tmp_path: Path) -> None:
    source = """
        logging.basicConfig(stream=sys.stdout)
        with node(blocking.Raft, cluster=ADDRESSES) as raft:
            raft.ready(timeout=30)
            raft.propose(b"a", timeout=30)
            if not raft.is_leader():
                raft.admin.transfer_leader(raft.get_id())
            raft.propose(b"a", timeout=30)
            logging.getLogger("raftify").setLevel(logging.INFO)
            print("ready")
            raft.wait_until_stopped()
    """
    others = """
        with node(blocking.Raft, 1, cluster=ADDRESSES), node(blocking.Raft, 2, cluster=ADDRESSES):
            sys.stdin.read()
    """
    addresses = f"ADDRESSES = {[free_address() for _ in range(3)]}"
    async with started(tmp_path, addresses, others):
        status, lines = await terminated(tmp_path, addresses, source)
    assert status == KILLED
    assert any("follows leader" in line for line in lines), lines


async def test_blocking_run(tmp_path: Path) -> None:
    source = """
        def write():
            blocking.create_client(ADDRESSES[0]).propose(b"a", timeout=30)
            print("ready")
        threading.Thread(target=write).start()
        node(blocking.Raft).run()
        print("after run")
    """
    assert await terminated(tmp_path, source) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


async def test_a_signal_inside_apply(tmp_path: Path) -> None:
    """A call of the node from the context of `apply` would be refused."""
    machine = """
        from tests.support.machines import Tally
        class Interrupted(Tally):
            async def apply(self, data):
                if data == b"signal":
                    signal.raise_signal(SIGTERM)
                return await super().apply(data)
    """
    body = "await raft.propose(b'signal')\nawait asyncio.Event().wait()"
    source = in_async_block(body, "machine=Interrupted")
    assert await finished(tmp_path, machine, source) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


# -- several nodes --------------------------------------------------------------------------


async def test_all_nodes_stop_at_the_same_time(tmp_path: Path) -> None:
    """Each snapshot waits for the other two. One of the nodes is on the blocking API's loop."""
    source = """
        barrier = threading.Barrier(3)
        class Together(PlainTally):
            def snapshot(self):
                if self.counts:
                    barrier.wait()
                return super().snapshot()
        async def main():
            async with node(Raft, 1, Together) as a, node(Raft, 2, Together) as b:
                await asyncio.gather(a.propose(b"a", timeout=30), b.propose(b"a", timeout=30))
                print("ready")
                await a.wait_until_stopped()
        with node(blocking.Raft, 0, Together) as raft:
            raft.propose(b"a", timeout=30)
            asyncio.run(main())
    """
    assert await terminated(tmp_path, source) == (KILLED, [])
    assert clean_stops(tmp_path) == 3


async def test_a_block_does_not_end_while_another_node_stops(tmp_path: Path) -> None:
    """The outer node stops later than the inner one."""
    source = """
        has_stopped = threading.Event()
        class Last(PlainTally):
            def snapshot(self):
                if self.counts:
                    has_stopped.wait()
                return super().snapshot()
        async def main():
            async with node(machine=Last) as outer:
                await outer.propose(b"a", timeout=30)
                async with node(number=1) as inner:
                    print("ready")
                    await inner.wait_until_stopped()
                    asyncio.get_running_loop().call_later(0.1, has_stopped.set)
                print("after the block")
        asyncio.run(main())
    """
    assert await terminated(tmp_path, source) == (KILLED, [])
    assert clean_stops(tmp_path, "data0") == 1


async def test_a_whole_cluster_in_one_process(tmp_path: Path) -> None:
    source = """
        async def main():
            a, b, c = (node(number=number, cluster=ADDRESSES) for number in range(3))
            async with a, b, c:
                for raft in (a, b, c):
                    await raft.propose(b"a", timeout=30)
                print("ready")
                await asyncio.Event().wait()
        asyncio.run(main())
    """
    assert await terminated(tmp_path, source) == (KILLED, [])
    assert clean_stops(tmp_path) == 3


async def test_the_handler_stays_until_the_last_node_ends(tmp_path: Path) -> None:
    body = """
        async with node(number=1):
            pass
        with node(blocking.Raft, 2):
            pass
        try:
            await raft.run()
        except raftify.errors.NodeStopped:  # it runs already
            print("ready")
        await asyncio.Event().wait()
    """
    assert await terminated(tmp_path, in_async_block(body)) == (KILLED, [])
    assert clean_stops(tmp_path, "data0") == 1


async def test_no_node_starts_after_the_signal(tmp_path: Path) -> None:
    body = """
        signal.raise_signal(SIGTERM)
        async with node(number=1):
            print("entered")
    """
    assert await finished(tmp_path, in_async_block(body)) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


# -- the handlers of the program ------------------------------------------------------------


@both_apis
async def test_the_default_is_restored(tmp_path: Path, block: Any) -> None:
    source = block("print(getsignal(SIGTERM) is SIG_DFL)"), "print(getsignal(SIGTERM) is SIG_DFL)"
    assert await finished(tmp_path, *source) == (0, ["False", "after the block", "True"])


@both_apis
async def test_the_default_is_restored_after_a_failed_start(tmp_path: Path, block: Any) -> None:
    setup = """
        import atexit, socket
        logging.disable()
        taken = socket.create_server(("127.0.0.1", int(ADDRESSES[0].partition(":")[2])))
        sys.excepthook = lambda kind, *_: print(kind.__name__, getsignal(SIGTERM) is SIG_DFL)
    """
    status, lines = await finished(tmp_path, setup, block("pass"))
    assert (status, lines[-1]) == (1, "AddressInUse True")


@both_apis
@pytest.mark.parametrize("is_before", [True, False], ids=["before", "inside"])
@pytest.mark.parametrize(
    ("handler", "lines"),
    [
        ("signal.signal(SIGTERM, lambda *_: print('own'))", ["own", "after the block", "own"]),
        ("signal.signal(SIGTERM, SIG_IGN)", ["after the block"]),
        ("faulthandler.register(SIGTERM, open(os.devnull, 'w'))", ["after the block"]),
    ],
    ids=["function", "ignored", "in C"],
)
async def test_a_handler_of_the_program_is_left_alone(
    tmp_path: Path, block: Any, is_before: bool, handler: str, lines: list[str]
) -> None:
    send = "\nsignal.raise_signal(SIGTERM)\n"
    source = f"{handler}\n{block(send)}" if is_before else block(handler + send)
    assert await finished(tmp_path, source, send) == (0, lines)


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("is_before", [True, False], ids=["before", "inside"])
async def test_a_handler_of_the_loop_is_left_alone(
    tmp_path: Path, runner: str, is_before: bool
) -> None:
    pytest.importorskip(runner)
    source = f"""
        import {runner}
        async def main():
            signals = asyncio.Queue()
            add = asyncio.get_running_loop().add_signal_handler
            if {is_before}:
                add(SIGTERM, signals.put_nowait, "own")
            async with node() as raft:
                if not {is_before}:
                    add(SIGTERM, signals.put_nowait, "own")
                print("ready")
                print(await signals.get(), await raft.propose(b"a", timeout=30))
            signal.raise_signal(SIGTERM)
            print(await signals.get())
        {runner}.run(main())
    """
    assert await terminated(tmp_path, source) == (0, ["own b'a:1'", "own"])


@pytest.mark.parametrize(
    ("block", "serve"), [(in_async_block, "await server.serve()"), (in_block, "server.run()")]
)
async def test_uvicorn_stops_before_the_node(tmp_path: Path, block: Any, serve: str) -> None:
    body = f"""
        import uvicorn
        async def app(scope, receive, send):
            await receive()
            await send({{"type": "lifespan.startup.complete"}})
            print("ready")
            await receive()
            print(await raftify.create_client(ADDRESSES[0]).propose(b"last"))
            await send({{"type": "lifespan.shutdown.complete"}})
        server = uvicorn.Server(uvicorn.Config(app, port=0, log_level="error"))
        {serve}
    """
    assert await terminated(tmp_path, block(body)) == (KILLED, ["b'last:1'"])
    assert clean_stops(tmp_path) == 1


async def test_a_handler_that_is_restored_too_late_acts_as_the_default(tmp_path: Path) -> None:
    end = """
        signal.signal(SIGTERM, saved)
        signal.raise_signal(SIGTERM)
        print("survived")
    """
    source = in_block("saved = signal.signal(SIGTERM, SIG_IGN)")
    assert await finished(tmp_path, source, end) == (KILLED, ["after the block"])


@both_apis
async def test_another_thread_installs_nothing(tmp_path: Path, block: Any) -> None:
    body = indent(block("print(getsignal(SIGTERM) is SIG_DFL)"), " " * 4)
    source = (
        f"def work():\n{body}\n(thread := threading.Thread(target=work)).start()\nthread.join()"
    )
    assert await finished(tmp_path, source) == (0, ["True", "after the block"])


async def test_the_simulation_installs_nothing(tmp_path: Path) -> None:
    source = """
        from raftify.testing.simulation import simulate
        async def scenario(cluster):
            await cluster.start(1)
            await cluster.leader()
            print(getsignal(SIGTERM) is SIG_DFL)
        simulate(scenario, machine=PlainTally, seed=1)
    """
    assert await finished(tmp_path, source) == (0, ["True"])


# -- forks ----------------------------------------------------------------------------------


@both_apis
async def test_a_forked_child_has_the_default_action(tmp_path: Path, block: Any) -> None:
    """The child gets the signal before Python has run its handlers of the fork."""
    body = f"""
        for _ in range(10):
            if not (child := os.fork()):
                time.sleep(30)
                os._exit(0)
            os.kill(child, SIGTERM)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -SIGTERM
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
        {"await " if block is in_async_block else ""}raft.propose(b"a")
    """
    assert await finished(tmp_path, block(body)) == (0, ["after the block"])


# -- the start, the stop and the time limit -------------------------------------------------


@both_apis
async def test_a_second_signal_does_not_interrupt_the_stop(tmp_path: Path, block: Any) -> None:
    wait = "await " if block is in_async_block else ""
    source = block(f"print('ready')\n{wait}raft.wait_until_stopped()", "machine=SlowStop")
    async with started(tmp_path, source) as process:
        for line in ("ready\n", "stopping\n"):
            await read_until(process, line)
            process.terminate()
        assert process.stdin is not None
        process.stdin.write(b"\n")
        assert await result(process) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


@both_apis
async def test_a_signal_during_the_end_of_the_block(tmp_path: Path, block: Any) -> None:
    machine = """
        class Interrupted(PlainTally):
            def snapshot(self):
                if self.counts:
                    os.kill(os.getpid(), SIGTERM)
                    while not raftify.concurrency.process._PROCESS.is_ending:
                        time.sleep(0.01)
                return super().snapshot()
    """
    assert await finished(tmp_path, machine, block("pass", "machine=Interrupted")) == (KILLED, [])
    assert clean_stops(tmp_path) == 1


@both_apis
async def test_a_signal_during_the_start(tmp_path: Path, block: Any) -> None:
    machine = """
        from tests.support.machines import Tally
        class SlowStart(Tally):
            async def snapshot(self):
                print("ready")
                await asyncio.Event().wait()
    """
    source = block("pass", "machine=SlowStart, cluster=ADDRESSES")
    assert await terminated(tmp_path, machine, source) == (KILLED, [])


@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("wait", [SLEEP, "while True: pass"])
async def test_a_blocked_loop_delays_the_end_only(tmp_path: Path, runner: str, wait: str) -> None:
    pytest.importorskip(runner)
    source = in_async_block(f"print('ready')\n{wait}", "shutdown_timeout=0.2", runner)
    assert await terminated(tmp_path, source) == (KILLED, [])


@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_a_stuck_apply_delays_the_end_only(tmp_path: Path, kind: str) -> None:
    source = f"""
        class Stuck(PlainTally):
            {kind} apply(self, data):
                print("ready")
                threading.Event().wait()
        with node(blocking.Raft, machine=Stuck, shutdown_timeout=0.2) as raft:
            raft.propose(b"a", timeout=30)
    """
    assert await terminated(tmp_path, source) == (KILLED, [])


async def test_a_node_on_a_closed_loop_does_not_delay_the_end(tmp_path: Path) -> None:
    source = """
        loop = asyncio.new_event_loop()
        raft = loop.run_until_complete(node().__aenter__())
        loop.close()
        signal.raise_signal(SIGTERM)
        print("survived")
    """
    status, lines = await finished(tmp_path, source)
    assert (status, "survived" in lines) == (KILLED, False)


async def test_process_1_exits(tmp_path: Path) -> None:
    unshare = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"]
    if not shutil.which("unshare") or await asyncio.to_thread(subprocess.call, [*unshare, "true"]):
        pytest.skip("needs a namespace for process ids")
    body = """
        print(os.getpid())
        os.kill(1, SIGTERM) if os.getpid() == 1 else sys.exit()
        time.sleep(100)
    """
    assert await finished(tmp_path, in_block(body), under=unshare) == (143, ["1"])
    assert clean_stops(tmp_path) == 1
