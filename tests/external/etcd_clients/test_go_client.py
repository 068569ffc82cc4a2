"""The Go client of etcd, with its concurrency package."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from benchmarks.coordination import ETCD, GO_MODULE, INSTALL_GO
from tests.external.etcd_clients.harness import FAULTS, Report, Servers
from tests.external.programs import require, run, until

pytestmark = pytest.mark.real

#: Replaces the file of etcd's tests that starts a cluster.
_MAIN = """package concurrency_test
func exampleEndpoints() []string { return []string{%s} }
func forUnitTestsRunInMockedContext(_, example func()) { example() }
"""


async def go(*arguments: str | Path) -> str:
    return await run(require("go", INSTALL_GO), "-C", GO_MODULE, *arguments)


async def test_upstream_concurrency_tests_and_examples(servers: Servers, tmp_path: Path) -> None:
    version = await go("list", "-m", "-f", "{{.Version}}", "go.etcd.io/etcd/client/v3")
    module = json.loads(await go("mod", "download", "-json", f"go.etcd.io/etcd/tests/v3@{version}"))
    files = []
    for source in (Path(module["Dir"]) / "integration/clientv3/concurrency").iterdir():
        text = source.read_text().replace("integration.NewClient(t, ", "clientv3.New(")
        files.append(tmp_path / source.name)
        files[-1].write_text(re.sub(r'".*/framework/integration"', "", text))
    (tmp_path / "main_test.go").write_text(_MAIN % json.dumps(servers.endpoints)[1:-1])
    # The tests add dependencies, so they get a copy of the module files.
    shutil.copy(GO_MODULE / "go.sum", tmp_path)
    copy = shutil.copy(GO_MODULE / "go.mod", tmp_path)
    output = await go(
        "test", "-mod=mod", "-modfile", copy, "-v", "-count=1", "-vet=off", "-timeout=90s", *files
    )
    assert output.count("--- PASS") >= 10, output


@pytest.mark.parametrize("fault", FAULTS)
async def test_failover_under_load(servers: Servers, report: Report, fault: str) -> None:
    """`workload.go` checks the guarantees. This test checks that each activity continues."""
    program = ETCD.with_name("etcd-workload")
    await go("build", "-o", program, Path(__file__).with_name("workload.go"))
    workload = await servers.spawn("workload", 0, "", str(program))
    calls = ("put", "STM", "mutex", "election")

    async def counts() -> dict[str, int]:
        return {name: a["Count"] for name, a in (await workload.call("activities")).items()}

    async def progress(renewals: int) -> None:
        before = await counts()
        targets = {name: before.get(name, 0) + 30 for name in calls}
        for index in range(3):
            targets[f"watch {index}"] = (await servers.leader.call("state"))["writes"] + 30
            targets[f"lease {index}"] = before[f"lease {index}"] + renewals

        async def reached() -> bool:
            now = await counts()
            return all(now.get(name, 0) >= target for name, target in targets.items())

        await until(f"progress from {before}", reached)

    await progress(renewals=0)
    async with servers.failed_leader(fault):
        await progress(renewals=1)
        pauses = {name: a["Pause"] for name, a in (await workload.call("activities")).items()}
    await progress(renewals=1)
    pauses["watch"] = max(pauses[f"watch {index}"] for index in range(3))
    for name in (*calls, "watch"):
        report(f"{fault} of the leader: longest pause of {name}", pauses[name])
