"""The alerts and the dashboard for jobs, with promtool, and with Prometheus and a real node."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from addons.objects.scripts import dashboard
from raftify_objects.cli.addon import ObjectsAddon
from tests.external.operations.test_prometheus import (
    all_queries,
    check_alerts,
    has_values,
    start_prometheus,
)
from tests.external.programs import run, started, until
from tests.support.ports import free_address

pytestmark = pytest.mark.real

DIRECTORY = dashboard.FILE.parent


def test_the_dashboard_is_the_output_of_the_grafana_sdk() -> None:
    assert dashboard.FILE.read_text() == dashboard.generate(), "run `make generate`"


async def test_each_alert_is_valid_and_passes_its_unit_test() -> None:
    await check_alerts(DIRECTORY / "alerts.yml", Path(__file__).with_name("alerts_test.yml"))


async def test_all_queries_have_results_while_a_function_is_paused(tmp_path: Path) -> None:
    cli = Path(sys.executable).with_name("raftify-cli")
    address = free_address()
    http = free_address()
    async with AsyncExitStack() as stack:
        server = await start_prometheus(stack, tmp_path, [http])
        await stack.enter_async_context(started(
            cli, "serve", "addons.objects.examples.booking.theater:Theater", "--address", address,
            "--cluster", address, "--data-dir", tmp_path / "data", "--http", http,
        ))  # fmt: skip
        ready = "raftify_caught_up == 1"
        await until(ready, partial(has_values, server, ready))
        await run(cli, "jobs", "pause", address, "--function", "expire")
        queries = all_queries(DIRECTORY, ObjectsAddon.metrics)
        assert queries
        for query in queries:
            await until(query, partial(has_values, server, query))
