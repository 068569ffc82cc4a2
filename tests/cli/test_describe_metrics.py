"""`raftify-cli describe metrics`, and `describe node` with the state machine, with real nodes."""

from __future__ import annotations

import dataclasses
import io
from io import BytesIO
from pathlib import Path

import pytest
from rich.console import Console

from raftify.cli.describe import show_metrics
from raftify.cli.format import Decoders, MachineDecoder
from raftify.cli.main import EXIT_OK
from raftify.wire.report import Metrics
from tests.support.cli_process import CliProcess
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.releases.ledger import Ledger
from tests.support.reports import progress, report

MACHINE = "tests.support.machines:Tally"


def test_all_metrics_are_printed() -> None:
    problem, output = {"kind": "disk", "text": "slow disk", "seconds": 1}, io.StringIO()
    metrics = report(1, peers=progress(2), problems=[problem])
    show_metrics(Console(file=output, width=80, color_system=None), metrics)
    text = output.getvalue()
    names = {field.name for field in dataclasses.fields(Metrics)} - {"membership", "peers"}
    words = *names, "slow disk", "Replication progress"
    assert not [word for word in words if word not in text]
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.slow
@pytest.mark.real
async def test_metrics_and_state_of_a_running_node(tmp_path: Path, cli: CliProcess) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader = await cluster.grow_to(2)
        await leader.raft.propose(b"fig")
        metrics = await cli.run_json("describe", "metrics", leader.address)
        assert (metrics["role"], metrics["term"]) == ("leader", leader.raft.metrics().term)
        assert metrics["membership"]["voters"] == [1, 2]
        assert list(metrics) == [field.name for field in dataclasses.fields(Metrics)]
        assert list(metrics["peers"]) == ["2"]
        code, out, err = await cli.run("describe", "metrics", leader.address)
        assert (code, err) == (EXIT_OK, "")
        assert "Metrics of node 1" in out
        state = await cli.run_json("describe", "node", leader.address, "--machine", "json:loads")
        assert (state["state_machine"], state["state_machine_error"]) == (
            "[['fig'], {'fig': 1}]",
            None,
        )
        code, out, err = await cli.run("describe", "node", leader.address, "--state")
        assert (code, err) == (EXIT_OK, "")
        assert '[["fig"], {"fig": 1}]' in out


class FailingTally(Tally):
    def encode(self) -> bytes:
        raise OSError("cannot encode")

    async def snapshot(self) -> bytes:
        return super().encode()


@pytest.mark.slow
@pytest.mark.real
async def test_error_of_encode_is_shown(tmp_path: Path, cli: CliProcess) -> None:
    async with LocalCluster(tmp_path, make_machine=FailingTally) as cluster:
        leader = await cluster.bootstrap()
        state = await cli.run_json("describe", "node", leader.address, "--machine", MACHINE)
        assert state["state_machine"] is None
        assert "encode of FailingTally raised OSError at " in state["state_machine_error"]
        code, out, err = await cli.run("describe", "node", leader.address, "--state")
        assert (code, err) == (EXIT_OK, "")
        assert "cannot be shown" in out


def test_kinds_of_state_machine_decoders() -> None:
    data = b'[["a"], {"a": 2}]'

    class Named(Tally):
        def __repr__(self) -> str:
            return f"Named({dict(self.counts)})"

    def make() -> Named:
        return Named()

    machines: tuple[MachineDecoder, ...] = (Named, make)
    for machine in machines:
        result = Decoders(machine=machine).state(data, 1)
        assert result is not None
        assert (result.text, result.error) == ("Named({'a': 2})", "")
    result = Decoders(machine=len).state(data, 1)
    assert result is not None
    assert result.text == str(len(data))
    result = Decoders(machine=Named).state(b"no json", 1)
    assert result is not None
    assert "JSONDecodeError" in result.error
    result = Decoders(machine=lambda: 7).state(data, 1)  # type: ignore[arg-type]  # invalid on purpose
    assert result is not None
    assert "the function returned int" in result.error
    assert Decoders().state(data, 1) is None
    result = Decoders(machine=Tally).state(data, 1)
    assert result is not None
    assert result.text.startswith("Tally({'counts': Counter({'a': 2}), 'order': ['a']")
    result = Decoders(machine=lambda a, b: Tally()).snapshot(BytesIO(data))  # type: ignore[arg-type]  # invalid on purpose
    assert result is not None
    assert "needs arguments" in result.error


def test_a_tool_decodes_a_state_with_the_version_of_the_cluster() -> None:
    def make() -> Ledger:
        return Declared()

    class Declared(Ledger):
        machine_version = 2

        def __init__(self) -> None:
            super().__init__("declared")

    data = Ledger("old").snapshot()
    decoders = Decoders(machine=make)
    for result in (decoders.state(data, 1), decoders.snapshot(BytesIO(data))):
        assert result is not None
        assert not result.error
    assert Declared().cluster_version == 2
