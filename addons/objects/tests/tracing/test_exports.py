"""Programs with the real SDKs of OpenTelemetry and Sentry. A process has only one provider."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.tracing import program as caller
from addons.objects.tests.tracing.receivers import Received, receivers
from addons.objects.tests.tracing.store import Store
from raftify import ConfigError
from raftify.cli.serve import check_setup
from raftify_objects import Client
from raftify_objects.server.code import ClassCode
from raftify_objects.state.definition import definition_of
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address
from tests.support.programs import output_of, program, read_until

pytestmark = pytest.mark.real

BUY = "request > call Store.buy > command Store.buy"
LEAVES = [
    f"{BUY} > price",
    f"{BUY} > timer Store.step",
    f"{BUY} > effect fetch_receipt > GET",
    f"{BUY} > effect send_receipt > decorated > after await",
    "request > read Store.count > query Store.count > counting",
    "request > call Store.broken > command Store.broken",
]
#: The status code of a failed span in OTLP.
ERROR = 2


@pytest.fixture
def received() -> Iterator[Received]:
    with receivers() as received:
        yield received


async def run_caller(received: Received, *arguments: object) -> None:
    texts = map(str, (*arguments, received.url))
    async with program("-m", caller.__name__, *texts, **received.environment) as run:
        output, _ = await asyncio.wait_for(run.communicate(), 55)
    assert run.returncode == 0, output.decode()


def check_trace(received: Received, hang: str) -> None:
    expected = {leaf.rsplit(" > ", count)[0] for leaf in (*LEAVES, hang) for count in range(6)}
    assert {path for path in received.paths() if path.startswith("request")} == expected
    assert [span.name for span in received.spans].count("timer Store.step") == 3
    price, request = received.only("price"), received.only("GET")
    assert [attribute.key for attribute in price.attributes] == ["sizes", "cents"]
    assert [event.name for event in price.events] == ["discount"]
    (header,) = received.traceparents
    assert header.startswith(f"00-{request.trace_id.hex()}-{request.span_id.hex()}-")
    broken = received.only("command Store.broken")
    assert (broken.status.code, broken.status.message) == (ERROR, "KeyError: 'missing'")
    assert 'raise KeyError(\\"missing\\")' in str(broken.events[0]).replace("\\'", "'")
    assert received.only("call Store.hang").status.code == ERROR


async def test_one_trace_has_all_spans_of_a_node(received: Received, tmp_path: Path) -> None:
    await run_caller(received, "node", free_address(), tmp_path)
    check_trace(received, "request > call Store.hang > command Store.hang > loop")
    assert received.only("command Store.hang").status.code == ERROR


@pytest.mark.parametrize("at_import", ["", pytest.param("1", marks=pytest.mark.release)])
async def test_one_function_configures_serve_and_its_children(
    received: Received, tmp_path: Path, at_import: str
) -> None:
    address = free_address()
    async with program(
        "-m", "raftify.cli.main", "serve", f"{Store.__module__}:Store", f"--address={address}",
        f"--cluster={address}", f"--data-dir={tmp_path}",
        f"--setup={__package__}.telemetry:setup", PROVIDER_AT_IMPORT=at_import,
        **received.environment,
    ) as serve:  # fmt: skip
        await read_until(serve, " serves ")
        await run_caller(received, "client", address, tmp_path)
        async with Client(Store, cluster=address) as client:
            await client.with_options(timeout=40).call(Store.report)
        log = await read_until(serve, "own format: logged")
        serve.terminate()
        log += (await serve.communicate())[0].decode()
    assert serve.returncode == 0
    check_trace(received, "request > call Store.hang")  # the killed child has sent no span
    assert "command Store.report" in received.paths()  # its caller has no trace
    span = int.from_bytes(received.only("command Store.buy").span_id)
    assert log.count("bought") == log.count(f"own format: bought in {span:x}\n") == 1
    span = int.from_bytes(received.only("command Store.broken").span_id)
    assert f"own format: Store.broken raised KeyError: 'missing' in {span:x}\n" in log
    titles = sorted(map(title_of, received.events))
    assert titles == [
        "KeyError",
        "TimeoutError",
        "logged",
        "reported",
    ]


def title_of(event: dict[str, Any]) -> str:
    if "exception" in event:
        return str(event["exception"]["values"][-1]["type"])
    return str(event.get("message") or event["logentry"]["message"])


def fail_to_set_up() -> None:
    raise OSError("the port is in use")


@pytest.mark.parametrize("setup", [lambda: None, partial(print), run_caller, title_of, "a:b"])
def test_a_setup_that_no_child_can_call_is_refused(setup: Any) -> None:
    with pytest.raises(ConfigError, match=r"plain function|top level"):  # noqa: PT012 - as `serve`
        check_setup(setup)
        ClassCode(definition_of(Store), setup)


async def test_serve_does_not_start_after_an_exception_of_its_setup(tmp_path: Path) -> None:
    address = free_address()
    async with CliProcess() as cli:
        code, _, error = await cli.run(
            "serve", "raftify_objects:Locks", f"--address={address}", f"--cluster={address}",
            f"--data-dir={tmp_path}", f"--setup={__name__}:fail_to_set_up",
        )  # fmt: skip
    assert code == 2
    assert "fail_to_set_up raised OSError at test_exports.py:" in error


def test_a_program_without_opentelemetry_does_not_load_it(tmp_path: Path) -> None:
    source = """
        import sys
        from raftify import Config
        from raftify_objects import blocking
        from raftify_objects import State, command, context

        class Kiosk(State):
            notes: int = 0

            @command
            def note(self) -> None:
                self.notes += 1

            @command
            def note_later(self) -> None:
                context().schedule(None, Kiosk.note)

        me, config = "127.0.0.1:7171", Config(tick_interval=0.01)
        with blocking.Node(Kiosk, address=me, cluster=me, data_dir=".", config=config) as node:
            node.call(Kiosk.note_later)
            node.read(lambda kiosk: kiosk.notes)
        print("opentelemetry" in sys.modules)
    """
    assert output_of(tmp_path, source) == ["False"]
