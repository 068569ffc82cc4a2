"""Unmodified etcd clients with a cluster of `raftify-cli serve`: `make check-etcd`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from benchmarks.coordination import ETCD, GO_MODULE, INSTALL_GO, SERVERS
from benchmarks.results import Table
from benchmarks.systems.catalog import build
from tests.external.etcd_clients.harness import Report, Servers
from tests.external.programs import require

_TIMES = Table()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--with-etcd", action="store_true", help="run each test with etcd, too")
    parser.addoption("--rounds", type=int, default=1, help="repeat each test")
    parser.addoption("--objects", type=int, default=5_000, help="ConfigMaps in Kubernetes")
    parser.addoption("--secrets-mb", type=int, default=100, help="MB of Secrets in Kubernetes")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    options = metafunc.config.option
    if "system" in metafunc.fixturenames:
        systems = [*SERVERS] if options.with_etcd else ["raftify"]
        metafunc.parametrize("system", options.rounds * systems)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if _TIMES.rows:
        terminalreporter.section("failover times in seconds, medians of all rounds")
        terminalreporter.line(_TIMES.as_markdown())


@pytest.fixture
def report(system: str) -> Report:
    return lambda name, seconds: _TIMES.record(name, {system: seconds})


@pytest.fixture
async def servers(system: str, tmp_path: Path) -> AsyncIterator[Servers]:
    if system == "etcd":
        require("go", INSTALL_GO)
        build(GO_MODULE, ETCD)
    async with Servers.open(SERVERS[system], tmp_path) as cluster:
        yield cluster
        cluster.print_logs()
