"""Installs machines with the add-on as its pages say, and executes its runbooks."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import pytest

import raftify
from addons.objects.tests.docs.manual import ADDON, DOCS
from raftify.monitoring import Problem
from raftify_objects.problems import ObjectsProblem
from tests.external.operations.cluster import Cluster
from tests.external.operations.machines import DEPLOY, ROOT, Site, wait_until
from tests.external.operations.runbooks import (
    BY_NAME,
    check_output,
    plain_commands,
)

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

GUIDE = DOCS / "operations.md"
ADDITION = (ADDON / "deploy/systemd/cluster.sh").read_text()
(WHEEL,) = re.findall(r'export WHEEL="(.*)"', GUIDE.read_text())
_SHOP = """
from datetime import timedelta

from raftify_objects import State, command, context, effect


@effect(attempts=1)
def send_mail(order: int) -> None:
    raise ConnectionError("the mail server is down")


class Shop(State):
    @command
    def reserve(self) -> None:
        context().schedule(timedelta(hours=1), Shop.expire, 7).named("expire-7")

    @command(internal=True)
    def expire(self, order: int) -> None:
        pass

    @command
    def confirm(self) -> None:
        context().schedule(None, send_mail, 7).named("mail-7")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with closing(Site(tmp_path_factory.mktemp("site"))) as site:
        cluster = Cluster(site, size=3, addition=ADDITION)
        cluster.prepare(settings="CLASS=raftify_objects:Locks\n")
        cluster.build(ADDON)
        cluster.shell(f"WHEEL={WHEEL} copy_raftify $NODES")
        cluster.follow("install", WHEEL=WHEEL, APP="")
        cluster.create()
        yield cluster


def test_connect_a_program(cluster: Cluster) -> None:
    assert "only one process is here\n" in cluster.connect_program(GUIDE)


def test_a_release_is_tried_on_a_copy_of_the_data(cluster: Cluster) -> None:
    """pip would change the environment of the tests, so it is replaced."""
    command = "pip() { :; }; export -f pip\n" + BY_NAME["release"].steps[0].command
    assert "can follow" in cluster.shell(f"export APP= CLASS=raftify_objects:Locks\n{command}")


def test_an_upgrade_and_its_undoing_change_both_packages(cluster: Cluster) -> None:
    old, new = raftify.__version__, cluster.build_wheel("upgrade")
    source = cluster.site.root / "addon"
    shutil.copytree(
        ADDON / "raftify_objects",
        source / "raftify_objects",
        ignore=shutil.ignore_patterns("__pycache__"),
    )
    for name in ("pyproject.toml", "README.md"):
        (source / name).write_text((ADDON / name).read_text().replace(old, new))
    cluster.build(source)
    installed = "ssh node1 /opt/raftify/bin/python -m pip list --format freeze | grep ^raftify"

    wheel = WHEEL.replace(old, new)
    cluster.shell(f"WHEEL={wheel} copy_raftify $NODES")
    cluster.follow("upgrade", WHEEL=wheel)
    assert cluster.shell(installed).count(f"=={new}") == 2

    cluster.follow("undo", WHEEL=WHEEL)
    assert cluster.shell(installed).count(f"=={old}") == 2


def test_jobs(tmp_path: Path) -> None:
    """The commands need no `step`, so one node without an installation is sufficient."""
    *first, read_cause, retry = plain_commands(DOCS / "runbooks/jobs.md")
    with closing(Site(tmp_path)) as site:
        (site.operator.root / "shop.py").write_text(_SHOP)
        machine = site.add("node1")
        address = f"{machine.ip}:7171"
        machine.environment["PYTHONPATH"] = f"{ROOT}:{site.operator.root}"
        serve = f"raftify-cli serve shop:Shop --address {address} --cluster {address}"
        machine.start([*serve.split(), "--data-dir", "data", "--pause-jobs"])

        def run(command: str) -> str:
            return site.operator.run(f"CLUSTER={address}\n{command}")

        run("raftify-cli status $CLUSTER --wait 60 && raftify-cli call $CLUSTER reserve")
        for command, shown in first:
            check_output(run(command), shown)
        run("raftify-cli call $CLUSTER confirm")
        wait_until(lambda: "dead " in run("raftify-cli jobs list $CLUSTER"), "a dead letter")
        for command, shown in (read_cause, retry):
            check_output(run(command), shown)


@pytest.mark.parametrize(("machine", "code"), [("node1", 0), ("node2", 1)])
def test_a_release_stops_at_a_machine_without_the_code_of_a_job(
    machine: str, code: int, tmp_path: Path
) -> None:
    shutil.copytree(DEPLOY / "systemd", tmp_path, dirs_exist_ok=True)
    with (tmp_path / "cluster.sh").open("a") as settings:
        settings.write(ADDITION)
    problems = [
        Problem(ObjectsProblem.LATE_JOBS, "jobs are late", node_id=1),
        Problem(ObjectsProblem.CODE_OF_JOBS, "this release lacks `expire`", node_id=2),
    ]
    members = [{"node_id": i, "name": f"node{i}"} for i in (1, 2)]
    status = json.dumps({"members": members, "problems": [*map(asdict, problems)]})
    replacements = f"sleep() {{ :; }}; raftify-cli() {{ echo '{status}'; }}"
    command = ["./step", "a", "1", f"{replacements}; check_machine {machine}"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (result.returncode, "lacks `expire`" in result.stderr) == (code, bool(code))
