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
    KEY_SET_FILE,
    ROOT,
    STORE_FILE,
    Machine,
    Site,
)

COMPOSE, KUBERNETES = DEPLOY / "container/compose.yaml", DEPLOY / "kubernetes/raftify.yaml"
_CONTAINERFILE = (DEPLOY / "container/Containerfile").read_text().replace("\\\n", "")
INSTRUCTIONS = re.findall(r"(?m)^([A-Z]+) (.*)", _CONTAINERFILE)
GUIDE = (ROOT / "docs/operations/deployment.md").read_text()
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


def install_image(folders: pytest.TempPathFactory) -> Path:
    """Run the first stage of the base image, and return its /opt/raftify. pip needs an index."""
    source, target = folders.mktemp("source"), folders.mktemp("image")
    for name, text in INSTRUCTIONS[1:]:
        if name == "FROM":
            break
        command = text.replace("/src", str(source)).replace("/opt/raftify", str(target))
        if name == "COPY":
            *files, to = command.split()
            run("cp", "-r", *files, source / to)
        if name == "RUN":
            run("sh", "-c", command, cwd=source)
    return target


def container_site(root: Path, installed: Path) -> Site:
    """Return a site whose machines have the programs of an image."""
    run("tini", "--version")
    (root / "bin").symlink_to(installed / "bin")
    return Site(root)


class Image:
    """The base image and a Dockerfile of the guide, with the modules of that guide.

    With `has_key_set`, `KeySet` takes the place of its state machine.
    """

    def __init__(self, site: Site, dockerfile: str, *, has_key_set: bool = True) -> None:
        self._has_key_set = has_key_set
        self.site = site
        self.command = json.loads(IMAGE["CMD"])
        self.variables = dict(IMAGE_VARIABLES)
        # Python does not find its environment through a link to the folder.
        self.variables["PATH"] = f"{(site.root / 'bin').resolve()}:{PATH}"
        # A machine has its own /opt, but not its own root.
        self.variables["PYTHONPATH"] = f"{site.root}{IMAGE_VARIABLES['PYTHONPATH']}"
        text = dockerfile.replace("/app", f"{site.root}/app")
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
        (program,) = re.findall(r"(?s)```python\n(# node.py\n.*?)```", GUIDE)
        (folder / "node.py").write_text(program)
        if self._has_key_set:
            shutil.copy(KEY_SET_FILE, folder)
            (folder / "store.py").write_text("from key_set import KeySet as HashStore")
        else:
            shutil.copy(STORE_FILE, folder)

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
