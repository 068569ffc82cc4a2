"""Validates the files in deploy/, and runs the containers that they describe as processes."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import yaml

from tests.external.operations.machines import (
    DEPLOY,
    KEY_SET,
    KEY_SET_FILE,
    ROOT,
    Machine,
    Site,
    wait_until,
)

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

COMPOSE, KUBERNETES = DEPLOY / "container/compose.yaml", DEPLOY / "kubernetes/raftify.yaml"
INSTRUCTIONS = re.findall(
    r"^([A-Z]+) (.*)",
    (DEPLOY / "container/Containerfile").read_text().replace("\\\n", ""),
    re.MULTILINE,
)
GUIDE = (ROOT / "docs/operations/containers.md").read_text()
IMAGE = dict(INSTRUCTIONS)
STOP = signal.Signals[IMAGE["STOPSIGNAL"]]
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
LOCK = """
from raftify import Locks, blocking

with blocking.Client(Locks) as client, client.lock("report"):
    print("has the lock")
"""


def run(program: str, *arguments: str | Path, cwd: Path = ROOT) -> str:
    assert shutil.which(program, path=PATH), f"install {program}"
    environment = os.environ | {"PATH": PATH, "PYTHONPATH": ""}
    result = subprocess.run(
        [program, *arguments], cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first stage of the image, with `KeySet`. pip downloads the dependencies."""
    source, target = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("image")
    for name, text in INSTRUCTIONS[1:]:
        if name == "FROM":
            break
        if name == "COPY":
            *files, to = text.split()
            run("cp", "-r", *files, source / to)
        if name == "RUN":
            run("sh", "-c", text.replace("/opt/raftify", str(target)), cwd=source)
    shutil.copy(KEY_SET_FILE, sysconfig.get_path("purelib", "venv", {"base": str(target)}))
    return target


@pytest.fixture
def site(tmp_path: Path, installed: Path) -> Iterator[Site]:
    (tmp_path / "bin").symlink_to(installed / "bin")
    with closing(Site(tmp_path)) as site:
        yield site


def with_key_set(recipe: Path) -> str:
    """Return the text of a recipe with another class, which is set as the guide says."""
    (default,) = re.findall(r"replace `(\S+)` in the file", GUIDE)
    text = recipe.read_text()
    assert text.count(default) == 1
    return text.replace(default, KEY_SET)


def start(site: Site, machine: Machine, command: list[str], variables: dict[str, str]) -> None:
    """Start a container with a new IP address. The node is its process 1."""
    machine.ip = next(site.ips)
    machine.environment |= variables
    machine.start([word.replace("0.0.0.0", machine.ip) for word in command])


def voters(machine: Machine) -> dict[str, int]:
    status = json.loads(machine.run("raftify-cli status --wait 60 --voters 3 --json"))
    return {member["name"]: member["node_id"] for member in status["members"]}


def empty_volume(machine: Machine, path: str) -> None:
    volume = machine.root / path.lstrip("/")
    shutil.rmtree(volume)
    (volume / "lost+found").mkdir(parents=True)


def test_the_unit_is_valid(tmp_path: Path, installed: Path) -> None:
    text = (DEPLOY / "systemd/raftify.service").read_text()
    (tmp_path / "raftify.service").write_text(text.replace("/opt/raftify", str(installed)))
    assert not re.search(r"^Exec\w+=[-@:]*[+!]", text, re.MULTILINE), "a command runs as root"
    # An unknown setting is only a warning.
    assert "raftify" not in run("systemd-analyze", "verify", tmp_path / "raftify.service")


def test_the_manifests_match_their_schemas() -> None:
    run("check-jsonschema", "--builtin-schema", "vendor.compose-spec", COMPOSE)
    assert run("kubernetes-validate", "--strict", KUBERNETES).count("passed") == 5


class Compose:
    """Does what Compose does with the text of its file."""

    def __init__(self, site: Site, text: str) -> None:
        document = yaml.safe_load(text)
        self.site = site
        self.services = document["services"]
        self.secret = document["secrets"]["raftify"]["file"]
        self.machines = {name: site.add(name) for name in self.services}
        site.operator.run(re.findall(r"mkdir .*\nraftify-cli secret .*\nchmod .*", GUIDE)[0])
        for service in self.services.values():  # these machines share /run
            assert service["secrets"] == ["raftify"]
            for name, value in service["environment"].items():
                if value == "/run/secrets/raftify":
                    service["environment"][name] = str(site.operator.root / self.secret)

    def up(self) -> None:
        for name, service in self.services.items():
            assert "depends_on" not in service
            command = [*service["entrypoint"], *shlex.split(service["command"])]
            start(self.site, self.machines[name], command, service["environment"])
            self.site.publish({machine.ip: [name] for name, machine in self.machines.items()})
        for name, machine in self.machines.items():
            check = shlex.join(self.services[name]["healthcheck"]["test"][1:])
            machine.run(f"until {check.replace('127.0.0.1', machine.ip)}; do sleep 0.5; done")

    def down(self) -> None:
        for name, service in self.services.items():
            assert self.machines[name].stop(STOP, int(service["stop_grace_period"][:-1])) == 0


def test_compose_serves_locks_by_default(site: Site, installed: Path) -> None:
    compose = Compose(site, COMPOSE.read_text())
    compose.up()
    program = shlex.join([str(installed / "bin/python"), "-c", LOCK])
    assert "has the lock\n" in compose.machines["node1"].run(program)
    compose.down()


def test_compose(site: Site) -> None:
    compose = Compose(site, with_key_set(COMPOSE))
    machines = compose.machines
    compose.up()
    before = voters(machines["node1"])
    with site.writing([f"{name}:7171" for name in machines], compose.secret):
        compose.down()
        empty_volume(machines["node2"], compose.services["node2"]["volumes"][0].split(":")[1])
        compose.up()
        assert [n for n, i in voters(machines["node1"]).items() if i != before[n]] == ["node2"]


class StatefulSet:
    """Does what the controller, the kubelet and the name server do with the manifest."""

    def __init__(self, site: Site) -> None:
        documents = yaml.safe_load_all(with_key_set(KUBERNETES))
        specs = {(d["kind"], d["metadata"]["name"]): d["spec"] for d in documents}
        self.site, self.spec = site, specs["StatefulSet", "raftify"]
        for selector in (spec.get("selector") or spec["podSelector"] for spec in specs.values()):
            labels = selector.get("matchLabels", selector)
            assert labels == self.spec["template"]["metadata"]["labels"]
        self.service = specs["Service", self.spec["serviceName"]]
        self.budget = specs["PodDisruptionBudget", "raftify"]["maxUnavailable"]
        self.domain = f"{self.spec['serviceName']}.shop.svc.cluster.local"
        self.template = self.spec["template"]["spec"]
        (self.container,) = self.template["containers"]
        self.mounts = {m["name"]: m["mountPath"] for m in self.container["volumeMounts"]}
        self.pods = [site.add(f"raftify-{i}") for i in range(self.spec["replicas"])]
        site.operator.run("raftify-cli secret --output secret")
        site.operator.run("raftify-cli certs issue shop --role client --secret-file secret")
        (volume,) = (v for v in self.template["volumes"] if "secret" in v)
        assert f"generic {volume['secret']['secretName']} --from-file secret\n" in GUIDE
        for pod in self.pods:
            (folder := pod.root / self.mounts[volume["name"]].lstrip("/")).mkdir()
            shutil.copy(site.operator.root / "secret", folder)

    def start(self, *pods: Machine) -> None:
        for pod in pods:
            fields = {"metadata.name": pod.root.name, "metadata.namespace": "shop"}
            variables: dict[str, str] = {}
            for item in self.container["env"]:
                value = item.get("value") or fields[item["valueFrom"]["fieldRef"]["fieldPath"]]
                variables[item["name"]] = expand(value, variables)
            arguments = [expand(argument, variables) for argument in self.container["args"]]
            start(self.site, pod, [*json.loads(IMAGE["ENTRYPOINT"]), *arguments], variables)
            if self.spec.get("podManagementPolicy") != "Parallel":
                self.wait("readinessProbe", pod)
        self.wait("startupProbe", *pods)

    def stop(self, pod: Machine) -> None:
        assert pod.stop(STOP, self.template["terminationGracePeriodSeconds"]) == 0

    def publish(self, *pods: Machine) -> None:
        assert self.service["clusterIP"] == "None"
        always = self.service.get("publishNotReadyAddresses")
        known = [pod for pod in pods if always or self.probe("readinessProbe", pod)]
        self.site.publish({p.ip: [f"{p.root.name}.{self.domain}", self.domain] for p in known})

    def probe(self, kind: str, pod: Machine) -> bool:
        get = self.container[kind]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        with closing(HTTPConnection(pod.ip, ports[get["port"]], timeout=10)) as connection:
            try:
                connection.request("GET", get["path"])
                return connection.getresponse().status == 200
            except OSError:
                return False

    def wait(self, kind: str, *pods: Machine) -> None:
        wait_until(lambda: all(self.probe(kind, pod) for pod in pods), kind)


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)


def test_kubernetes(site: Site) -> None:
    cluster = StatefulSet(site)
    pods = first, second, third = cluster.pods
    cluster.start(third, first)  # no name resolves yet
    cluster.publish(third, first)
    cluster.start(second)
    assert all(cluster.probe("livenessProbe", pod) for pod in pods)
    assert not any(cluster.probe("readinessProbe", pod) for pod in pods)
    cluster.publish(*pods)
    cluster.wait("readinessProbe", *pods)
    before = voters(first)
    cluster.container["args"].append("--no-create")

    with site.writing([f"{cluster.domain}:7171"], "certs/shop"):
        # A rolling restart, in which one pod loses its volume. Only readiness gates it.
        assert cluster.budget == 1
        for pod in reversed(pods):
            cluster.stop(pod)
            site.wait_for_writes()
            if pod is second:
                claim = cluster.spec["volumeClaimTemplates"][0]["metadata"]["name"]
                empty_volume(pod, cluster.mounts[claim])
            cluster.start(pod)  # its name still has the old address
            cluster.publish(*pods)
            cluster.wait("readinessProbe", pod)
        after = voters(first)
        assert [name for name in before if before[name] != after[name]] == ["raftify-1"]

        # A pod without a majority is alive, but not ready. Then all addresses change at once.
        second.stop()
        third.stop()
        wait_until(lambda: not cluster.probe("readinessProbe", first), "not ready")
        assert cluster.probe("livenessProbe", first)
        first.stop()
        cluster.publish()
        cluster.start(*pods)
        cluster.publish(*pods)
        cluster.wait("readinessProbe", *pods)
        assert voters(first) == after
