"""Validates the add-on's files in deploy/, and runs its image as processes."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from addons.objects.tests.docs.manual import ADDON
from tests.external.operations.containers import (
    IMAGE,
    Compose,
    Image,
    container_site,
    install_image,
    instructions_of,
    mounts_of,
    run,
    run_first_stage,
)
from tests.external.operations.machines import Site

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

MANIFESTS = [ADDON / "deploy/kubernetes" / name for name in ("workers.yaml", "check-upgrade.yaml")]
LOCK = """
from raftify_objects import Locks, blocking

with blocking.Client(Locks) as client, client.lock("report"):
    print("has the lock")
"""


def test_each_pod_has_a_writable_home() -> None:
    for manifest in MANIFESTS:
        assert IMAGE["WORKDIR"] in mounts_of(manifest), manifest


def test_the_manifests_match_their_schemas() -> None:
    for manifest in MANIFESTS:
        assert "passed" in run("kubernetes-validate", "--strict", manifest)


@pytest.fixture
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The /opt/raftify of the add-on's image."""
    installed = install_image(tmp_path_factory)
    instructions = instructions_of(ADDON / "deploy/container/Containerfile")
    run_first_stage(instructions, ADDON, tmp_path_factory.mktemp("addon"), installed)
    assert dict(instructions)["USER"] == IMAGE["USER"]
    return installed


@pytest.fixture
def site(tmp_path: Path, installed: Path) -> Iterator[Site]:
    with closing(container_site(tmp_path, installed)) as site:
        yield site


def test_compose_serves_locks(site: Site, installed: Path) -> None:
    compose = Compose(site, Image(site, "ENV CLASS=raftify_objects:Locks"))
    compose.up()
    program = shlex.join([str(installed / "bin/python"), "-c", LOCK])
    assert "has the lock\n" in compose.machines["node1"].run(program)
    compose.down()
