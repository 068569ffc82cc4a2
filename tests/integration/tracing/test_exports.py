"""Programs with the real SDKs of OpenTelemetry and Sentry. A process has only one provider."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftify import Client, ConfigError
from raftify.objects.server.node import ServedNode
from tests.integration.tracing import program as caller
from tests.integration.tracing.receivers import Received, receivers
from tests.integration.tracing.store import Store
from tests.objects.server.errands import SHORT, Errands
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
    "request > call Store.hang > command Store.hang > loop",
]
#: The status code of a failed span in OTLP.
ERROR = 2


@pytest.fixture
def received() -> Iterator[Received]:
    with receivers() as received:
        yield received


async def run_caller(received: Received, *arguments: object, **environment: str) -> None:
    texts = map(str, (*arguments, received.url))
    async with program("-m", caller.__name__, *texts, **received.environment, **environment) as run:
        output, _ = await asyncio.wait_for(run.communicate(), 55)
    assert run.returncode == 0, output.decode()


def check_trace(received: Received) -> None:
    expected = {leaf.rsplit(" > ", count)[0] for leaf in LEAVES for count in range(6)}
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
    assert received.only("command Store.hang").status.code == ERROR


@pytest.mark.parametrize(
    ("mode", "environment"),
    [
        ("threads", {}),
        ("children", {}),
        pytest.param("children", {"PROVIDER_AT_IMPORT": "1"}, marks=pytest.mark.slow),
    ],
)
async def test_one_trace_has_all_spans_of_a_node(
    received: Received, tmp_path: Path, mode: str, environment: dict[str, str]
) -> None:
    await run_caller(received, mode, free_address(), tmp_path, **environment)
    check_trace(received)


async def test_one_function_configures_serve_and_its_children(
    received: Received, tmp_path: Path
) -> None:
    address = free_address()
    async with program(
        "-m", "raftify.cli.main", "serve", f"{Store.__module__}:Store", f"--address={address}",
        f"--cluster={address}", f"--data-dir={tmp_path}",
        f"--setup={__package__}.telemetry:setup", **received.environment,
    ) as serve:  # fmt: skip
        await read_until(serve, " serves ")
        await run_caller(received, "client", address, tmp_path)
        async with Client(Store, cluster=address) as client:
            await client.with_options(timeout=40).call(Store.report)
        log = await read_until(serve, "own format: logged")
        serve.terminate()
        log += (await serve.communicate())[0].decode()
    assert serve.returncode == 0
    check_trace(received)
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


async def test_a_child_works_after_an_exception_of_its_setup(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    address = free_address()
    node = ServedNode(
        Store, address=address, cluster=address, data_dir=tmp_path,
        setup=fail_to_set_up,
    )  # fmt: skip
    async with node:
        await node.with_options(timeout=40).call(Store.step, None)
    assert "the setup function of a child process raised OSError: the port" in caplog.text


def set_up_slowly() -> None:
    time.sleep(SHORT + 2)


async def test_the_setup_does_not_count_for_the_timeout_of_an_effect(tmp_path: Path) -> None:
    address = free_address()
    log = str(tmp_path / "runs")
    node = ServedNode(
        Errands, address=address, cluster=address, data_dir=tmp_path / "data",
        setup=set_up_slowly,
    )  # fmt: skip
    async with node, asyncio.timeout(40):
        patient = node.with_options(timeout=40)
        await patient.call(Errands.start, [("brief_async_errand", "", log)])
        while not (outcome := await patient.read(Errands.outcome, log)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert outcome == "done"


@pytest.mark.parametrize("setup", [lambda: None, partial(print), run_caller, title_of, "a:b"])
def test_a_setup_that_no_child_can_call_is_refused(tmp_path: Path, setup: Any) -> None:
    address = "127.0.0.1:1"
    with pytest.raises(ConfigError, match=r"plain function|top level"):
        ServedNode(
            Store, address=address, cluster=address, data_dir=tmp_path,
            setup=setup,
        )  # fmt: skip


async def test_serve_does_not_start_after_an_exception_of_its_setup(tmp_path: Path) -> None:
    address = free_address()
    async with CliProcess() as cli:
        code, _, error = await cli.run(
            "serve", "raftify:Locks", f"--address={address}", f"--cluster={address}",
            f"--data-dir={tmp_path}", f"--setup={__name__}:fail_to_set_up",
        )  # fmt: skip
    assert code == 2
    assert "fail_to_set_up raised OSError at test_exports.py:" in error


def test_a_program_without_opentelemetry_does_not_load_it(tmp_path: Path) -> None:
    source = """
        import sys
        from raftify import Config, State, blocking, command, context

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
