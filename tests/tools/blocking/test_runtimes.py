"""The blocking API at the top level of a module: after a fork, in servers, and with greenlets."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from textwrap import dedent
from typing import Any
from urllib.request import urlopen

import pytest

from raftify import blocking
from raftify.concurrency.subprocesses import subprocess_environment
from tests.support.ports import free_address
from tests.support.programs import output_of

pytestmark = [pytest.mark.real, pytest.mark.long]

MODULE = """
import os, sys, threading
from raftify import blocking, errors

cluster = blocking.connect(ADDRESS, timeout=30)
lock, values, queue = cluster.lock(NAME), cluster.map(NAME, int), cluster.queue(NAME, int)
dead_letters = queue.dead_letters

def add():
    with lock:
        values.set("n", count := values.get("n", 0) + 1)
    return count
"""


@contextmanager
def running(directory: Path, *arguments: str, **options: Any) -> Iterator[Popen[bytes]]:
    """Run `python -m arguments...`. At the end of the block, SIGTERM must stop it."""
    command = [sys.executable, "-m", *arguments]
    with Popen(command, cwd=directory, env=subprocess_environment(), **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(20)
            finally:
                process.kill()
    assert process.returncode == 0


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    me = free_address()
    with blocking.serve(address=me, cluster=me, data_dir=tmp_path_factory.mktemp("data")):
        yield me


@pytest.fixture
def module(address: str, tmp_path: Path) -> str:
    return f"ADDRESS, NAME = {address!r}, {tmp_path.name!r}{MODULE}"


def test_an_unused_cluster_connects_in_each_process(tmp_path: Path, module: str) -> None:
    program = """
        assert threading.active_count() == 1
        with blocking.connect(ADDRESS, timeout=30) as separate:
            separate.map(NAME, int).set("n", 10)
            next(separate.map(NAME, int).watch(after=0))
        for _ in range(2):
            if not os.fork():
                threading.Thread(target=list, args=[values.watch()], daemon=True).start()
                queue.put(add())
                sys.exit()
        print(os.wait()[1], os.wait()[1], add())
        with cluster, queue.take(wait=0) as first, queue.take(wait=0) as second:
            print(first.item + second.item)
        try:
            add()
        except errors.NodeStopped:
            with cluster:
                print(add())
    """
    assert output_of(tmp_path, module, program) == ["0 0 13", "23", "14"]


def test_a_fork_waits_for_the_shutdown_of_grpc(tmp_path: Path, module: str) -> None:
    """Usually, the shutdown takes a millisecond. Here, another channel delays it."""
    program = """
        import grpc
        with blocking.connect(ADDRESS, timeout=30) as separate:
            separate.map(NAME, int).set("n", 10)
            others = [grpc.insecure_channel(ADDRESS)]
        threading.Timer(0.3, lambda: others.pop().close()).start()
        if not os.fork():
            print(others or add())
            os._exit(0)
        os.wait()
    """
    assert output_of(tmp_path, module, program) == ["11"]


@pytest.mark.parametrize(("support", "result"), [("0", "hint: True"), ("1", "10")])
def test_a_fork_beside_a_channel_of_the_program(
    tmp_path: Path, module: str, support: str, result: str
) -> None:
    """Only the first fork waits. A child that cannot connect gets a hint.

    Without its support for forks, gRPC usually hangs in the child, but sometimes aborts: its locks
    can have waiters that were not copied. So that child must not call gRPC. Its timeout ends
    before any attempt to connect has failed.
    """
    program = f"""
        os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "{support}"
        import asyncio, grpc, time
        from raftify.raft.transport.connection.channel import Dialer
        with blocking.connect(ADDRESS, timeout=30) as separate:
            other = grpc.insecure_channel(ADDRESS)
            separate.map(NAME, int).set("n", 10)
        if {support == "0"}:
            Dialer._connect = lambda _: asyncio.Event().wait()
        pauses, time.sleep = [], lambda seconds, sleep=time.sleep: pauses.append(sleep(seconds))
        def read():
            with blocking.connect(ADDRESS, timeout={1 if support == "0" else 30}) as own:
                return own.map(NAME, int).get("n")
        for use in (int, read):
            pauses.clear()
            if not os.fork():
                print(bool(pauses), flush=True)
                try:
                    print(use(), flush=True)
                except errors.NoLeader as error:
                    print("hint:", "was forked" in str(error), flush=True)
                os._exit(0)
            os.wait()
    """
    assert output_of(tmp_path, module, program) == ["True", "0", "False", result]


@pytest.mark.parametrize(("support", "first"), [("0", "True"), ("false", "True"), ("1", "False")])
def test_a_server_warns_of_a_fork_only_while_threads_are_missing(
    tmp_path: Path, module: str, support: str, first: str
) -> None:
    """The child ends before it would use gRPC, which can crash."""
    program = f"""
        os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "{support}"
        import grpc, logging, time
        from raftify import Config
        from raftify.raft.transport.connection import channel
        with blocking.connect(ADDRESS, timeout=30) as separate:
            other = grpc.insecure_channel(ADDRESS)
            separate.map(NAME, int).set("n", 10)
        def fork():
            if not os.fork():
                records = []
                logging.getLogger("raftify").addFilter(records.append)
                def report(*args, **kwargs):
                    print(any("was forked" in r.getMessage() for r in records), flush=True)
                    os._exit(0)
                grpc.aio.server = report
                channel.create_server(Config(), [], is_peer_port=True)
            os.wait()
        def wait_for_threads(*, exist):
            while bool(channel._grpc_threads()) != exist:
                time.sleep(0.01)
        fork()
        other.close()
        del other
        wait_for_threads(exist=False)
        other = grpc.insecure_channel(ADDRESS)
        wait_for_threads(exist=True)
        fork()
        other.close()
        del other
        wait_for_threads(exist=False)
        fork()
    """
    assert output_of(tmp_path, module, program) == [first, first, "False"]


def test_a_used_cluster_raises_after_a_fork(tmp_path: Path, module: str) -> None:
    program = """
        add()
        if not os.fork():
            for use in (add, lambda: values.get("n"), lambda: queue.put(1)):
                try:
                    use()
                except errors.ConfigError as error:
                    print("separate client" in str(error))
            sys.exit()
        print(os.wait()[1], add())
    """
    assert output_of(tmp_path, module, program) == ["True", "True", "True", "0 2"]


def test_the_exit_waits_for_the_return_of_a_job(tmp_path: Path, address: str, module: str) -> None:
    program = """
        import asyncio, signal
        from raftify.coordination.store.callers import StoreCaller

        async def slow_call(caller, command, *args, call=StoreCaller.call):
            result = await call(caller, command, *args)
            if command.__name__ == "take":
                os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.sleep(0.5)
            return result

        StoreCaller.call = slow_call
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        queue.put(7)
        with queue.take(ttl=600):
            print("not interrupted")
    """
    assert output_of(tmp_path, module, program) == []
    with (
        blocking.connect(address) as cluster,
        cluster.queue(tmp_path.name, int).take(wait=0) as job,
    ):
        assert (job.item, job.attempt) == (7, 1)


FLASK = """
    import flask
    app = flask.Flask(__name__)
    app.get("/")(lambda: str(add()))
"""
DJANGO = """
    from django import conf, http, urls
    from django.core.wsgi import get_wsgi_application
    from django.utils.asyncio import async_unsafe

    conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
    respond = async_unsafe(http.HttpResponse)  # like a query, it fails beside an event loop
    urlpatterns = [urls.path("", lambda request: respond(add()))]
    app = get_wsgi_application()
"""


@pytest.mark.parametrize(
    ("app", "worker"), [(FLASK, "sync"), (DJANGO, "gevent")], ids=["flask", "django with gevent"]
)
def test_gunicorn_with_preload(tmp_path: Path, module: str, app: str, worker: str) -> None:
    (tmp_path / "web.py").write_text(module + dedent(app))
    with socket.create_server(("127.0.0.1", 0)) as port:
        # Each request ends its worker, so the next one runs in a new process.
        options = "--preload", "--max-requests=1", f"-k{worker}", f"-bfd://{port.fileno()}"
        with running(tmp_path, "gunicorn", *options, "web:app", pass_fds=[port.fileno()]):
            for count in (b"1", b"2", b"3"):
                with urlopen(f"http://127.0.0.1:{port.getsockname()[1]}", timeout=30) as response:
                    assert response.read() == count


def test_a_celery_worker_with_prefork(tmp_path: Path, address: str, module: str) -> None:
    app = """
        import celery
        app = celery.Celery(broker="filesystem://")
        app.conf.broker_transport_options = {"data_folder_in": "mail", "data_folder_out": "mail"}

        @app.task(name="work")
        def work():
            queue.put(add())
    """
    (tmp_path / "mail").mkdir()
    (tmp_path / "tasks.py").write_text(module + dedent(app))
    output_of(tmp_path, "import tasks\nfor _ in range(3): tasks.work.delay()")
    options = "--concurrency=2", "--max-tasks-per-child=1", "--without-mingle", "--without-gossip"
    with (
        running(tmp_path, "celery", "-A", "tasks", "worker", "--pool=prefork", *options),
        blocking.connect(address) as cluster,
    ):
        counts = set()
        for _ in range(3):
            with cluster.queue(tmp_path.name, int).take(wait=30) as job:
                counts.add(job.item)
    assert counts == {1, 2, 3}


NODE = """
    try:
        with blocking.serve(address="127.0.0.1:7171", cluster="127.0.0.1:7171", data_dir="data"):
            pass
    except errors.ConfigError as error:
        print(error)
"""


@pytest.mark.parametrize("is_patched_first", [True, False])
def test_gevent(tmp_path: Path, module: str, is_patched_first: bool) -> None:
    patch = "import gevent.monkey\ngevent.monkey.patch_all(ssl=False)\n"
    program = """
        import socket
        jobs = gevent.joinall([gevent.spawn(add) for _ in range(10)], raise_error=True)
        print(sorted(job.value for job in jobs) == [*range(1, 11)])

        gevent.spawn_later(0.05, queue.put, 7)  # it must run while `take` waits
        with queue.take(wait=30) as job:
            print(job.item)

        with gevent.Timeout(0.05, False), queue.take():
            print("not interrupted")

        with lock as lease:
            waiter = gevent.spawn(lease.lost.wait)
            gevent.sleep(0)
        print(waiter.get(timeout=30))

        with socket.create_server(("127.0.0.1", 0)) as silent:
            try:
                name = f"localhost:{silent.getsockname()[1]}"
                blocking.connect(name, timeout=0.2).map("m", int).get("k")
            except errors.NoLeader:
                print("timeout")
    """
    start = (patch, module) if is_patched_first else (module, patch)
    *lines, refusal = output_of(tmp_path, *start, program, NODE)
    assert lines == ["True", "7", "True", "timeout"]
    assert refusal.startswith("a node cannot run in a process that gevent has patched")


def test_eventlet_is_refused(tmp_path: Path, module: str) -> None:
    patch = """
        import warnings
        with warnings.catch_warnings(record=True):
            import eventlet
            eventlet.monkey_patch()
    """
    program = """
        try:
            add()
        except errors.ConfigError as error:
            print(error)
    """
    lines = output_of(tmp_path, patch, module, program, NODE)
    assert ["use gevent or threads" in line for line in lines] == [True, True]
