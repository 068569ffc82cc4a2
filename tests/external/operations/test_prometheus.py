"""The files in deploy/monitoring, with promtool, and with Prometheus and a real cluster."""

from __future__ import annotations

import json
import math
import re
import shutil
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest

from raftify import Config, TlsConfig, create_client
from raftify.monitoring.prometheus import METRICS
from raftify.transport.connection.authority import Authority
from scripts.generate import dashboard
from tests.external.programs import require, run, started, until
from tests.support.http import get
from tests.support.http import until as until_response
from tests.support.ports import free_address

pytestmark = [pytest.mark.release, pytest.mark.real]

DIRECTORY = dashboard.FILE.parent
RULES = DIRECTORY / "alerts.yml"
INSTALL = "install Prometheus, for example with `apt-get install prometheus`"
#: These queries have a series only during a problem.
PROBLEMS = re.compile(r'({__name__=~")?raftify_(problem|warning)')


def test_the_dashboard_is_the_output_of_the_grafana_sdk() -> None:
    assert dashboard.FILE.read_text() == dashboard.generate(), (
        "run python -m scripts.generate.dashboard"
    )


async def test_each_alert_is_valid_and_passes_its_unit_test() -> None:
    promtool, tests = require("promtool", INSTALL), Path(__file__).with_name("alerts_test.yml")
    await run(promtool, "check", "config", DIRECTORY / "prometheus.yml")
    await run(promtool, "check", "rules", "--lint-fatal", RULES)
    await run(promtool, "test", "rules", tests)
    assert names_in(tests, "- alertname") == names_in(RULES, "alert")


def names_in(file: Path, key: str) -> list[str]:
    return re.findall(rf"{key}: (\w+)", file.read_text())


async def has_values(server: str, query: str) -> bool:
    query = query.replace("$job", "raftify").replace("$__rate_interval", "1m")
    status, text = await get(server, f"/api/v1/query?query={quote(query)}")
    assert status == 200, text
    return any(math.isfinite(float(row["value"][1])) for row in json.loads(text)["data"]["result"])


def all_queries() -> list[str]:
    """Return the queries of the dashboard and of the alerts, and one for each metric."""
    panels = json.loads(dashboard.FILE.read_text())["panels"]
    return [
        *(target["expr"] for panel in panels for target in panel["targets"]),
        *re.findall(r"expr: (.*) (?:==|<|>) ", RULES.read_text()),
        *(f'{{__name__=~"raftify_{name}(_sum)?"}}' for name in METRICS),
    ]


async def start_prometheus(stack: AsyncExitStack, path: Path, targets: list[str]) -> str:
    text = (DIRECTORY / "prometheus.yml").read_text().replace("15s", "1s")
    (path / "prometheus.yml").write_text(re.sub(r"targets: .*", f"targets: {targets}", text))
    shutil.copy(RULES, path)
    server = free_address()
    await stack.enter_async_context(started(
        require("prometheus", INSTALL), f"--config.file={path}/prometheus.yml",
        f"--storage.tsdb.path={path}/tsdb", f"--web.listen-address={server}",
    ))  # fmt: skip
    await until_response(server, "/-/ready", "is Ready")
    return server


async def test_all_queries_have_results_and_a_lost_majority_is_noticed(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path / "certs")
    client = Config(tls=TlsConfig(directory=authority.issue("app", "client")))
    ports, nodes = {free_address(): free_address() for _ in range(3)}, []
    (tmp_path / "config.toml").write_text("snapshot_entries = 50")
    async with AsyncExitStack() as stack:
        server = await start_prometheus(stack, tmp_path, [*ports.values()])
        for name, (address, http) in zip("abc", ports.items(), strict=True):
            nodes.append(await stack.enter_async_context(started(
                Path(sys.executable).with_name("raftify-cli"), "serve",
                "tests.external.operations.key_set:KeySet", "--address", address,
                "--cluster", ",".join(ports), "--data-dir", tmp_path / name, "--http", http,
                "--certs", authority.issue(name, "member", hosts=["127.0.0.1"]),
                "--config", tmp_path / "config.toml",
            )))  # fmt: skip

        async def expect(*queries: str) -> None:
            for query in queries:
                await until(query, partial(has_values, server, query))

        await expect("sum(raftify_caught_up) == 3")
        async with create_client([*ports], config=client) as cluster:
            for number in range(100):
                await cluster.propose(b"%d" % number)
                await cluster.query(b"")
        await run(
            Path(sys.executable).with_name("raftify-cli"), "backup", ",".join(ports),
            tmp_path / "backup", "--certs", authority.issue("operator", "admin"),
        )  # fmt: skip
        queries = [query for query in all_queries() if not PROBLEMS.match(query)]
        await expect(*queries)
        await expect("absent(raftify_problem)")
        await expect("sum(raftify_committed_entries_total) >= 100 < 150")
        await expect("min(raftify_leader_changes_total) >= 1")
        await expect('absent(ALERTS{alertname=~"RaftifyNo(deDown|Leader|deNotReady)"})')
        for http in ports.values():
            _, text = await get(http, "/metrics")
            assert not await run(require("promtool", INSTALL), "check", "metrics", stdin=text)
        for node in nodes[1:]:
            node.kill()
        await expect(*(f'ALERTS{{alertname="Raftify{name}"}}' for name in ("NodeDown", "NoLeader")))
        (panel,) = (query for query in queries if "raftify_problem" in query)
        await expect('raftify_problem{kind="leader"} == 1', f"({panel}) > 0")
