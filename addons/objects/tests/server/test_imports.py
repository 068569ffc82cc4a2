"""A child process loads neither gRPC nor the Raft runtime, which would double its start time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from addons.objects.tests.server.imports import Imports
from raftify import Config
from raftify_objects import Client
from raftify_objects.state.transaction import DEFAULT_MAX_PROPOSAL_BYTES, DEFAULT_PROPOSAL_TIMEOUT
from tests.support.ports import free_address
from tests.support.programs import program, read_until

#: These modules of the large parts only define types and constants.
ALLOWED = {"raftify.extended_machine", "raftify.wire", "raftify.wire.problem"}
LARGE = ("grpc", "google.protobuf", "raftify.")
#: The small parts of the framework, which a child may load.
SMALL = tuple(
    f"raftify.{name}"
    for name in ("callers", "concurrency", "errors", "grpc_fixes", "state_machine", "version")
)


@pytest.mark.real
@pytest.mark.slow
async def test_the_children_of_serve_load_neither_grpc_nor_raft(tmp_path: Path) -> None:
    address = free_address()
    async with program(
        "-m", "raftify.cli.main", "serve", "addons.objects.tests.server.imports:Imports",
        f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}",
    ) as server:  # fmt: skip
        await read_until(server, "node 1 serves")
        async with Client(Imports, cluster=address, config=Config(proposal_timeout=40)) as client:
            changes = await client.watch(lambda imports: imports.modules)
            of_commands = await client.call(Imports.start)
            await anext(changes)
            of_effects = await client.read(Imports.of_effects)
            of_queries = await client.read(Imports.of_queries)
    for modules in (of_commands, of_effects, of_queries):
        assert "addons.objects.tests.server.imports" in modules
        large = {name for name in modules if name.startswith(LARGE)} - ALLOWED
        assert {name for name in large if not name.startswith(SMALL)} == set()


@pytest.mark.slow
def test_dir_lists_the_names_that_are_not_imported_yet() -> None:
    check = "import raftify_objects as package; assert set(dir(package)) >= set(package.__all__)"
    subprocess.run([sys.executable, "-c", check], check=True)


def test_an_instance_has_the_limits_of_the_default_config() -> None:
    assert Config().max_proposal_bytes == DEFAULT_MAX_PROPOSAL_BYTES
    assert Config().proposal_timeout == DEFAULT_PROPOSAL_TIMEOUT
