"""`raftify-cli describe node` with a node behind real gRPC."""

from __future__ import annotations

import json

import pytest

from raftify.cli.main import EXIT_FAILED, EXIT_OK
from tests.support.cli_process import CliProcess
from tests.support.fake_cluster import served_cluster
from tests.support.reports import report

pytestmark = [pytest.mark.slow, pytest.mark.real]


async def test_describe_node_shows_the_given_node(cli: CliProcess) -> None:
    async with served_cluster() as cluster:
        address = cluster.nodes[2].address
        code, out, err = await cli.run("describe", "node", address, "--raw")
        assert (code, err) == (EXIT_OK, "")
        assert json.loads(out) == report(2, state_machine="größe").as_dict()
        code, out, err = await cli.run("describe", "node", address)
        assert (code, err) == (EXIT_OK, "")
        assert out.startswith("Node 2")
        assert "\x1b" not in out


async def test_other_cluster_id_is_rejected(cli: CliProcess) -> None:
    async with served_cluster(1) as cluster:
        address = cluster.nodes[1].address
        code, out, err = await cli.run("describe", "node", address, "--cluster-id", "another")
        assert (code, out) == (EXIT_FAILED, "")
        assert err.startswith("raftify-cli: ")
        assert "loopback" in err
        assert err.count("\n") == 1
