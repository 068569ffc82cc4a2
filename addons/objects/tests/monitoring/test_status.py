"""The jobs and the releases in the status and in the console, with constructed responses."""

from __future__ import annotations

import io
from unittest.mock import AsyncMock

import pytest
from aiohttp import ClientSession
from rich.console import Console

from raftify.cli.status import show_status
from raftify.wire.report import NodeReport
from raftify_objects.cli.status.cluster import ObjectsStatus
from tests.monitoring.test_console import http, node  # noqa: F401 - fixtures
from tests.monitoring.test_status import observe
from tests.support.reports import event, report

# ruff: noqa: F811 - a test uses the imported fixtures

COUNTS = {
    "data_version": 1, "data_shape": 7, "release_version": 1, "release_shape": 7,
    "jobs_waiting": 1200, "jobs_dead": 2, "jobs_function_paused/operator/mail": 1,
}  # fmt: skip
JOBS = "1,200 waiting, 0 late, 2 dead; paused functions: mail"


def status_of(*changed: NodeReport) -> ObjectsStatus:
    observed = observe(*changed)
    return ObjectsStatus.of(observed.status(0), observed)


@pytest.mark.parametrize("has_threads", [True, False])
def test_threads_are_shown_but_are_no_problem(has_threads: bool) -> None:
    status = status_of(report(2, lacks_isolation=has_threads))
    output = io.StringIO()
    show_status(Console(file=output), status)
    assert (status.healthy, status.problems) == (True, [])
    assert ("addons/objects/docs/guides/debugging.md" in output.getvalue()) == has_threads


@pytest.mark.parametrize("version", [1, 2])
def test_the_table_has_the_releases_only_if_they_differ(version: int) -> None:
    other = report(2, counts=COUNTS | {"release_version": version})
    status = status_of(report(1, counts=COUNTS), report(3, counts=COUNTS), other)
    show_status(Console(file=(output := io.StringIO())), status)
    lines = output.getvalue().splitlines()
    assert lines[1:3] == [f"jobs: {JOBS}", "data: version 1, shape 0000000000000007"]
    assert ("v1 00000000" in output.getvalue()) == (version == 2)


@pytest.mark.real
async def test_the_page_gets_the_lines_but_no_key(http: ClientSession, node: AsyncMock) -> None:
    await node.closed.get()
    refusal = event("shape", 1, "at the key 'secret'", name="refused step")
    problems = [refusal, event("late jobs", 1, "2 are late")]
    node.inspect.return_value = report(1, counts=COUNTS, problems=problems, lacks_isolation=True)
    async with http.ws_connect("/live") as page:
        message = await page.receive_json()
    assert [line["label"] for line in message["lines"]] == ["jobs", "data"]
    assert message["releases"][0] == "v1 00000000"
    assert ("secret" in str(message), "2 are late" in str(message)) == (False, True)
