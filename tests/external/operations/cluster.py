"""A cluster on `Machine`s, which an operator installs and repairs as the pages say.

Only ssh, runuser and systemctl are replaced.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path

import raftify
from tests.docs.pages.blocks import section_of
from tests.external.operations.machines import DEPLOY, KEY_SET_FILE, ROOT, STORE_FILE, Site
from tests.external.operations.runbooks import DEPLOYMENT, check_output, runbook_named

_SSH = """
cd "$MACHINE/../$1" || exit 255
shift
exec env -i PATH="$PATH" MACHINE="$PWD" PIP_NO_INDEX=1 PIP_COMPILE=0 \\
  nsenter -t "$(cat pid)" -m -p sh -c "$*"
"""
_RUNUSER = '[ "$1 $2 $3" = "-u raftify --" ] && shift 3 && exec "$@"'
_NEW_DISK = "mount -t tmpfs -o size=200m disk /var/lib/raftify"
_STATE = "ls -i /var/lib/raftify; cat /etc/raftify/*.env; ls -L /proc/$(cat /etc/*.pid)/exe"
#: On a busy machine, a cluster can have an election or a slow member at any time. So it waits.
STATUS = "raftify-cli status --timeout 10 --wait 60"
_PREPARATION = section_of(DEPLOYMENT, "Prepare your own machine")
_CREATION = section_of(DEPLOYMENT, "Runbook: Create the cluster")
(_APP,) = re.findall(r"(?s)```toml\n(.*?)```", _PREPARATION)


def exports(name: str, variables: Mapping[str, str]) -> str:
    """Return the assignments before a runbook, with `variables` in place of its examples."""
    values = runbook_named(name).variables | dict(variables)
    return "".join(f'export {key}="{value}"\n' for key, value in values.items())


class Cluster:
    def __init__(self, site: Site, size: int) -> None:
        self.site, self.home = site, site.operator.root
        self.nodes = [f"node{i}" for i in range(1, size + 1)]
        programs, libraries = site.root / "bin", site.root / "libraries"
        programs.mkdir()
        systemctl = f'exec "{sys.executable}" -IS "{Path(__file__).parent}/systemctl.py" "$@"'
        for name, text in {"ssh": _SSH, "systemctl": systemctl, "runuser": _RUNUSER}.items():
            (programs / name).write_text(f"#!/bin/sh\n{text}")
            (programs / name).chmod(0o755)
        # The machines have the dependencies already, so pip needs no network.
        libraries.mkdir()
        for path in Path(sysconfig.get_path("purelib")).iterdir():
            if "raftify" not in path.name:
                (libraries / path.name).symlink_to(path)
        shutil.copy(KEY_SET_FILE, libraries)
        for i in range(1, 2 * size + 1):
            machine = site.add(f"node{i}")
            base = {"base": str(machine.root / "opt/raftify")}
            packages = Path(sysconfig.get_path("purelib", "venv", base))
            packages.mkdir(parents=True)
            (packages / "libraries.pth").write_text(str(libraries))
            machine.start()
            machine.run(_NEW_DISK)
        site.publish({machine.ip: [name] for name, machine in site.machines.items()})

    def shell(self, commands: str, code: int = 0, nodes: str = "", settings: str = "") -> str:
        """Run commands in the operator's folder. `settings` is added to its cluster.sh."""
        text = (DEPLOY / "systemd/cluster.sh").read_text()
        text = re.sub(r"(?m)^NODES=.*", f'NODES="{nodes or " ".join(self.nodes)}"', text)
        (self.home / "cluster.sh").write_text(text + settings)
        return self.site.operator.run(f"source cluster.sh\n{commands}", code=code)

    def follow(
        self, name: str, part: slice = slice(None), *, force: bool = False, **variables: str
    ) -> str:
        """Run the steps of a runbook, and compare their output with the page. Return all of it."""
        nodes, output = variables.pop("NODES", ""), ""
        for step in runbook_named(name).steps[part]:
            command, shown = step.command, step.shown
            if force:
                command = command.replace("--history", "--force --history")
            for key in variables.keys() & {"NODE", "BACKUP", "TARGET"}:
                names = " ".join(sorted(variables[key].split()))
                shown = shown.replace(runbook_named(name).variables[key], names)
            printed = self.shell(exports(name, variables) + command, nodes=nodes)
            check_output(printed, shown)
            output += printed
        return output

    def ignores_failure(
        self, name: str, before: str = "", settings: str = "", **variables: str
    ) -> str:
        """Paste all steps, although one fails. Return the output of that one."""
        steps, nodes = runbook_named(name).steps, variables.pop("NODES", "")
        commands = "".join(f"{step.command}; echo '<end>'\n" for step in steps)
        script = f"{before}\n{exports(name, variables)}{commands}"
        outputs = self.shell(script, nodes=nodes, settings=settings).split("<end>\n")[:-1]
        failed = [i for i, output in enumerate(outputs) if not output.endswith(" is done.\n")]
        assert failed, outputs
        assert " has FAILED" in outputs[failed[0]], outputs
        assert all(" was NOT RUN" in output for output in outputs[failed[0] + 1 :]), outputs
        return outputs[failed[0]]

    def state(self, *machines: str) -> str:
        """Describe the processes, directories and settings of these machines, or of all."""
        names = " ".join(machines or self.site.machines)
        return self.shell(f"for h in {names}; do ssh $h '{_STATE}'; done; true")

    def refuses(
        self, name: str, reason: str, before: str = "", settings: str = "", **variables: str
    ) -> None:
        """Check that a step fails, and that nothing changes if the operator just continues."""
        expected = self.state()
        assert reason in self.ignores_failure(name, before, settings, **variables)
        assert self.state() == expected

    def writing(self, *others: str) -> AbstractContextManager[None]:
        return self.site.writing([f"{n}:7171" for n in (*self.nodes, *others)], "certs/shop")

    def voters(self, count: int = 5) -> dict[str, int]:
        status = json.loads(self.shell(f"{STATUS} --voters {count} --json"))
        return {member["name"]: member["node_id"] for member in status["members"]}

    def term(self) -> int:
        status = json.loads(self.shell(f"{STATUS} --json"))
        return int(status["members"][0]["term"])

    def lose_disks(self, *nodes: str) -> None:
        for node in nodes:
            self.site.machines[node].run(f"systemctl kill -s KILL raftify && {_NEW_DISK}")

    def build_wheel(self, runbook: str) -> str:
        """Build the checkout as the release that a runbook names. Returns its version."""
        version = runbook_named(runbook).variables["WHEEL"].split("-")[1]
        source = self.site.root / version
        # Another run of pytest can rename files in these folders during the copy.
        bytecode = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / "raftify", source / "raftify", ignore=bytecode, dirs_exist_ok=True)
        for name in ("pyproject.toml", "README.md", "raftify/settings/version.py"):
            text = (ROOT / name).read_text()
            (source / name).write_text(text.replace(f'"{raftify.__version__}"', f'"{version}"'))
        self.build(source)
        return version

    def build_app(self) -> str:
        """Build a wheel with the module `store`. Returns its name."""
        (source := self.site.root / "app").mkdir(exist_ok=True)
        shutil.copy(STORE_FILE, source)
        (source / "pyproject.toml").write_text(_APP)
        self.build(source)
        return "store-1-py3-none-any.whl"

    def build(self, source: Path) -> None:
        """Build the wheel of a project into the operator's folder."""
        build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(self.home)]
        subprocess.run(build, cwd=source, check=True)

    def prepare(self, settings: str) -> None:
        """Prepare the operator's folder. `settings` is the text of settings.env."""
        self.build_wheel("install")
        shutil.copytree(DEPLOY / "systemd", self.home, dirs_exist_ok=True)
        self.shell("\n".join(re.findall(r"(?m)^(?:raftify-cli secret|touch) .*", _PREPARATION)))
        (self.home / "settings.env").write_text(settings)
        self.follow("certificate", slice(1))

    def give_the_operator_a_pip(self) -> None:
        """Let `pip` change the raftify of the operator and the clients, but not of the test."""
        packages, pip = self.home / "packages", self.site.root / "bin/pip"
        options = f'--no-index --no-deps --upgrade --root-user-action ignore --target "{packages}"'
        pip.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m pip "$@" {options}\n')
        pip.chmod(0o755)
        self.site.operator.environment["PYTHONPATH"] = f"{packages}:{ROOT}"

    def create(self) -> None:
        """Create the cluster on the installed machines."""
        shown = re.findall(r"(?m)^healthy: .*", _CREATION)[0]
        check_output(self.follow("create"), f"...{re.sub('[0-9]', '...', shown)}...")

    def check_installation(self, node: str) -> None:
        """Check that a machine has the module `store`, and the settings of the operator."""
        self.shell(f"ssh {node} /opt/raftify/bin/python -m store && exec 3< /dev/tcp/{node}/7181")
