"""The blocking API at the top level of a module: after a fork, in servers, and with greenlets."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen, check_output
from textwrap import dedent
from typing import Any
from urllib.request import urlopen

import grpc
import pytest

from raftify import blocking
from raftify.testing.suites.child_process import subprocess_environment
from tests.support.machines import PlainTally
from tests.support.ports import free_address
from tests.support.programs import output_of

pytestmark = [pytest.mark.real, pytest.mark.slow]

MODULE = """
import os, sys, threading
from raftify import blocking, errors
from tests.support.machines import PlainTally

def connect(address=ADDRESS, timeout=30):
    return blocking.create_client(address, timeout=timeout)

client = connect()

def add():
    return int(client.propose(NAME.encode()).split(b":")[1])

def new_node(address):
    return blocking.Raft.open(PlainTally(), address=address, cluster=address, data_dir="data")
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
def raft(tmp_path_factory: pytest.TempPathFactory) -> Iterator[blocking.Raft[PlainTally]]:
    me = free_address()
    directory = tmp_path_factory.mktemp("data")
    with blocking.Raft.open(PlainTally(), address=me, cluster=me, data_dir=directory) as node:
        yield node


@pytest.fixture
def module(raft: blocking.Raft[PlainTally], tmp_path: Path) -> str:
    address = str(raft.admin.inspect().address)
    return f"ADDRESS, NAME = {address!r}, {tmp_path.name!r}{MODULE}"


def test_an_unused_client_connects_in_each_process(tmp_path: Path, module: str) -> None:
    program = """
        assert threading.active_count() == 1
        with connect() as separate:
            separate.propose(NAME.encode())
        for _ in range(2):
            if not os.fork():
                add()
                sys.exit()
        print(os.wait()[1], os.wait()[1], add())
        with client:
            print(add())
        try:
            add()
        except errors.TransportError:
            print("closed")
    """
    assert output_of(tmp_path, module, program) == ["0 0 4", "5", "closed"]


def test_a_fork_waits_for_the_shutdown_of_grpc(tmp_path: Path, module: str) -> None:
    """Usually, the shutdown takes a millisecond. Here, a channel of `grpc.aio` delays it."""
    program = """
        import asyncio, grpc
        async def open_channel():
            return grpc.aio.insecure_channel(ADDRESS)
        with connect() as separate:
            separate.propose(NAME.encode())
            others = [asyncio.run(open_channel())]
        threading.Timer(0.3, others.clear).start()
        if not os.fork():
            print(others or add())
            os._exit(0)
        os.wait()
    """
    assert output_of(tmp_path, module, program) == ["2"]


def test_a_fork_does_not_wait_for_an_open_channel_of_the_program(
    tmp_path: Path, module: str
) -> None:
    program = """
        import grpc, time
        with connect() as separate:
            separate.propose(NAME.encode())
        own = grpc.insecure_channel(ADDRESS)
        pauses, sleep = [], time.sleep
        time.sleep = lambda seconds: (pauses.append(seconds), sleep(seconds))
        if not os.fork():
            print(sum(pauses) < 1, add())
            os._exit(0)
        os.wait()
    """
    assert output_of(tmp_path, module, program) == ["True 2"]


@pytest.mark.parametrize("first_use", ["pass", "add()"])
def test_a_closed_client_says_so_after_a_fork(tmp_path: Path, module: str, first_use: str) -> None:
    program = f"""
        {first_use}
        client.close()
        if not os.fork():
            for use in (add, lambda: client.query(b""), client.metrics):
                try:
                    use()
                except errors.RaftifyError as error:
                    print(type(error).__name__, "closed" in str(error))
            print(client.close())
            os._exit(0)
        os.wait()
    """
    assert output_of(tmp_path, module, program) == [*["TransportError True"] * 3, "None"]


@pytest.fixture(scope="module")
def collector() -> Iterator[str]:
    """Return the address of a server that accepts the spans of OpenTelemetry's gRPC exporter."""
    methods: Any = {"Export": grpc.unary_unary_rpc_method_handler(lambda *_: b"")}
    service = "opentelemetry.proto.collector.trace.v1.TraceService"
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler(service, methods)])
        server.add_insecure_port(address := free_address())
        server.start()
        yield address
        server.stop(None).wait()


EXPORTER = """
    from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
    exporter = OTLPSpanExporter({collector!r}, insecure=True, timeout=20)
    exporter.export([])
"""
EARLY_CALL = """
    with connect() as separate:
        separate.metrics()
"""


def test_forks_beside_the_exporter_of_opentelemetry(
    tmp_path: Path, module: str, collector: str
) -> None:
    """Only the first fork waits for gRPC's threads. No setting of the process changes."""
    start = "environment = dict(os.environ)\nthreading.stack_size(4 << 20)\n"
    program = """
        import time
        print(os.environ == environment, threading.stack_size() >> 20)
        pauses, time.sleep = [], lambda seconds, sleep=time.sleep: pauses.append(sleep(seconds))
        for _ in range(2):
            pauses.clear()
            if not os.fork():
                print(bool(pauses), add(), exporter.export([]).name)
                os._exit(0)
            os.wait()
        print(add(), exporter.export([]).name)
    """
    exporter = EXPORTER.format(collector=collector)
    lines = output_of(tmp_path, module, start, EARLY_CALL, exporter, program)
    assert lines == ["True 4", "True 1 SUCCESS", "False 2 SUCCESS", "3 SUCCESS"]


@pytest.mark.parametrize(
    ("support", "other_code", "cause"),
    [
        (1, "asyncio.run(open_channel())", "a channel or server of `grpc.aio`"),
        (0, "grpc.insecure_channel(ADDRESS)", "GRPC_ENABLE_FORK_SUPPORT=1"),
    ],
    ids=["grpc.aio", "no support for forks"],
)
def test_a_child_without_the_threads_of_grpc_gets_an_error(
    tmp_path: Path, module: str, support: int, other_code: str, cause: str
) -> None:
    """Only other code has used gRPC in the parent. Calls waited, and then blamed the network."""
    start = f"import os; os.environ['GRPC_ENABLE_FORK_SUPPORT'] = '{support}'\n"
    program = f"""
        import asyncio, grpc, time
        from raftify.concurrency.forks import _core_threads
        async def open_channel():
            return grpc.aio.insecure_channel(ADDRESS)
        other = {other_code}
        while not _core_threads():
            time.sleep(0.01)
        if not os.fork():
            node = new_node(ADDRESS)
            for use in (add, node.__enter__):
                try:
                    use()
                except errors.ConfigError as error:
                    print(error)
            os._exit(0)
        os._exit(os.wait()[1])
    """
    lines = output_of(tmp_path, start, module, program)
    assert [cause in line for line in lines] == [True, True]


def test_a_fork_before_the_first_use_of_a_lazy_name_is_checked() -> None:
    program = """
        import asyncio, grpc, os, raftify
        async def open_channel():
            return grpc.aio.insecure_channel("127.0.0.1:7171")
        other = asyncio.run(open_channel())
        if not os.fork():
            from raftify import blocking
            try:
                blocking.create_client("127.0.0.1:7171").__enter__()
            except raftify.ConfigError as error:
                print(error, flush=True)
            os._exit(0)
        os._exit(os.wait()[1])
    """
    # gRPC's own handlers can crash in this fork; see `small_poller_stack`.
    environment = subprocess_environment(GRPC_ENABLE_FORK_SUPPORT="0")
    assert b"`grpc.aio`" in check_output([sys.executable, "-c", dedent(program)], env=environment)


def test_threads_of_grpc_that_end_during_the_fork_are_no_error(tmp_path: Path) -> None:
    """This happens directly after other code has closed its channel. Here, the end is delayed."""
    program = """
        import os, time
        os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
        import grpc
        from raftify.concurrency import forks
        others = [grpc.insecure_channel("127.0.0.1:7171")]
        while not forks._core_threads():
            time.sleep(0.01)
        if not os.fork():
            forks.check_process()
            os._exit(0)
        others.pop().close()
        print(os.wait()[1])
    """
    assert output_of(tmp_path, program) == ["0"]


def test_a_used_client_raises_after_a_fork(tmp_path: Path, module: str) -> None:
    program = """
        add()
        if not os.fork():
            for use in (add, lambda: client.query(b""), client.metrics):
                try:
                    use()
                except errors.ConfigError as error:
                    print("separate client" in str(error))
            sys.exit()
        print(os.wait()[1], add())
    """
    assert output_of(tmp_path, module, program) == ["True", "True", "True", "0 2"]


FLASK = """
    import flask
    app = flask.Flask(__name__)
    app.get("/")(lambda: str(add()))
"""
TRACED_FLASK = """
    import flask
    app = flask.Flask(__name__)
    app.get("/")(lambda: str(add()) if exporter.export([]).name == "SUCCESS" else "not exported")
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


@pytest.mark.release
@pytest.mark.parametrize(
    ("app", "worker"),
    [(FLASK, "sync"), (EARLY_CALL + EXPORTER + TRACED_FLASK, "sync"), (DJANGO, "gevent")],
    ids=["flask", "flask with OpenTelemetry", "django with gevent"],
)
def test_gunicorn_with_preload(
    tmp_path: Path, module: str, collector: str, app: str, worker: str
) -> None:
    (tmp_path / "web.py").write_text(module + dedent(app.format(collector=collector)))
    with socket.create_server(("127.0.0.1", 0)) as port:
        # Each request ends its worker, so the next one runs in a new process.
        options = "--preload", "--max-requests=1", f"-k{worker}", f"-bfd://{port.fileno()}"
        with running(tmp_path, "gunicorn", *options, "web:app", pass_fds=[port.fileno()]):
            for count in (b"1", b"2", b"3"):
                with urlopen(f"http://127.0.0.1:{port.getsockname()[1]}", timeout=30) as response:
                    assert response.read() == count


@pytest.mark.release
def test_a_celery_worker_with_prefork(
    tmp_path: Path, raft: blocking.Raft[PlainTally], module: str
) -> None:
    app = """
        import celery
        app = celery.Celery(broker="filesystem://")
        app.conf.broker_transport_options = {"data_folder_in": "mail", "data_folder_out": "mail"}

        @app.task(name="work")
        def work():
            add()
    """
    (tmp_path / "mail").mkdir()
    (tmp_path / "tasks.py").write_text(module + dedent(app))
    output_of(tmp_path, "import tasks\nfor _ in range(3): tasks.work.delay()")
    options = "--concurrency=2", "--max-tasks-per-child=1", "--without-mingle", "--without-gossip"
    with running(tmp_path, "celery", "-A", "tasks", "worker", "--pool=prefork", *options):
        for _ in raft.watch():
            if raft.read(lambda tally: tally.counts[tmp_path.name]) == 3:
                break


NODE = """
    try:
        with new_node("127.0.0.1:7171"):
            pass
    except errors.ConfigError as error:
        print(error)
"""


@pytest.mark.release
@pytest.mark.parametrize("is_patched_first", [True, False])
def test_gevent(tmp_path: Path, module: str, is_patched_first: bool) -> None:
    patch = "import gevent.monkey\ngevent.monkey.patch_all(ssl=False)\n"
    program = """
        import socket
        jobs = gevent.joinall([gevent.spawn(add) for _ in range(10)], raise_error=True)
        print(sorted(job.value for job in jobs) == [*range(1, 11)])

        other = gevent.spawn(lambda: True)  # it must run while `add` waits
        add()
        print(other.value)

        with socket.create_server(("127.0.0.1", 0)) as silent:
            try:
                name = f"localhost:{silent.getsockname()[1]}"
                connect(name, timeout=0.2).query(b"")
            except errors.NoLeader:
                print("timeout")
    """
    start = (patch, module) if is_patched_first else (module, patch)
    *lines, refusal = output_of(tmp_path, *start, program, NODE)
    assert lines == ["True", "True", "timeout"]
    assert refusal.startswith("a node cannot run in a process that gevent has patched")


@pytest.mark.release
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
