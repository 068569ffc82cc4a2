"""Runs the containers that the files in deploy/ describe as processes on `Machine`s."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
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
)


def instructions_of(containerfile: Path) -> list[tuple[str, str]]:
    return re.findall(r"(?m)^([A-Z]+) (.*)", containerfile.read_text().replace("\\\n", ""))


COMPOSE, KUBERNETES = DEPLOY / "container/compose.yaml", DEPLOY / "kubernetes/raftify.yaml"
INSTRUCTIONS = instructions_of(DEPLOY / "container/Containerfile")
GUIDE = (ROOT / "docs/operations/containers.md").read_text()
IMAGE = dict(INSTRUCTIONS)
IMAGE_VARIABLES = dict(text.split("=", 1) for name, text in INSTRUCTIONS if name == "ENV")
STOP = signal.Signals[IMAGE["STOPSIGNAL"]]
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
SERVE, _, OWN_PROGRAM = re.findall(r"(?s)```dockerfile\n(.*?)```", GUIDE)


def run(program: str, *arguments: str | Path, cwd: Path = ROOT) -> str:
    assert shutil.which(program, path=PATH), f"install {program}"
    environment = os.environ | {"PATH": PATH, "PYTHONPATH": ""}
    result = subprocess.run(
        [program, *arguments], cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def run_first_stage(
    instructions: list[tuple[str, str]], context: Path, source: Path, target: Path
) -> None:
    """Build an image with `source` as /src, and `target` as /opt/raftify."""
    for name, text in instructions[1:]:
        if name == "FROM":
            break
        command = text.replace("/src", str(source)).replace("/opt/raftify", str(target))
        if name == "COPY":
            *files, to = command.split()
            run("cp", "-r", *files, source / to, cwd=context)
        if name == "RUN":
            run("sh", "-c", command, cwd=source)


def install_image(folders: pytest.TempPathFactory) -> Path:
    """Return the /opt/raftify of the base image. pip downloads the dependencies."""
    target = folders.mktemp("image")
    run_first_stage(INSTRUCTIONS, ROOT, folders.mktemp("source"), target)
    return target


def container_site(root: Path, installed: Path) -> Site:
    """Return a site whose machines have the programs of an image."""
    run("tini", "--version")
    (root / "bin").symlink_to(installed / "bin")
    return Site(root)


def mounts_of(manifest: Path) -> list[str]:
    """Return the mounted folders of the pod at the end of a manifest."""
    *_, workload = yaml.safe_load_all(manifest.read_text())
    pod = workload["spec"].get("template", workload)
    (container,) = pod["spec"]["containers"]
    return [mount["mountPath"] for mount in container["volumeMounts"]]


class Image:
    """The base image and a Dockerfile of the guide, with `KeySet` in place of its classes."""

    def __init__(self, site: Site, dockerfile: str) -> None:
        self.site = site
        self.command = json.loads(IMAGE["CMD"])
        self.variables = dict(IMAGE_VARIABLES)
        # Python does not find its environment through a link to the folder.
        self.variables["PATH"] = f"{(site.root / 'bin').resolve()}:{PATH}"
        # A machine has its own /opt, but not its own root.
        self.variables["PYTHONPATH"] = f"{site.root}{IMAGE_VARIABLES['PYTHONPATH']}"
        text = dockerfile.replace("/app", f"{site.root}/app").replace("store:HashStore", KEY_SET)
        for line in text.splitlines():
            instruction, _, value = line.partition(" ")
            if instruction == "COPY":
                self._copy_modules(Path(value.split()[-1]))
            elif instruction == "ENV":
                name, _, setting = value.partition("=")
                self.variables[name] = setting
            elif instruction == "CMD":
                self.command = json.loads(value)

    def _copy_modules(self, folder: Path) -> None:
        folder.mkdir()
        shutil.copy(KEY_SET_FILE, folder)
        (program,) = re.findall(r"(?s)```python\n(.*?)```", GUIDE)
        (folder / "node.py").write_text(program)
        (folder / "store.py").write_text("from key_set import KeySet as HashStore")

    def start(self, machine: Machine, variables: dict[str, str]) -> None:
        """Start a container with a new IP address."""
        machine.ip = next(self.site.ips)
        for name, value in (self.variables | variables).items():
            machine.environment[name] = value.replace("0.0.0.0", machine.ip)
        machine.start([*json.loads(IMAGE["ENTRYPOINT"]), *self.command])


class Compose:
    """Does what Compose does with its file."""

    def __init__(self, site: Site, image: Image) -> None:
        document = yaml.safe_load(COMPOSE.read_text())
        self.image = image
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
            self.image.start(self.machines[name], service["environment"])
            self.site.publish({machine.ip: [name] for name, machine in self.machines.items()})
        for name, machine in self.machines.items():
            check = shlex.join(self.services[name]["healthcheck"]["test"][1:])
            machine.run(f"until {check.replace('127.0.0.1', machine.ip)}; do sleep 0.5; done")

    def down(self) -> None:
        for name, service in self.services.items():
            assert self.machines[name].stop(STOP, int(service["stop_grace_period"][:-1])) == 0
