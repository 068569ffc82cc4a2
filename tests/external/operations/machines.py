"""Machines for the tests of deploy/: Linux namespaces with their own files and processes.

They share the network. Each has its own loopback address, which replaces 0.0.0.0 in commands.
All users are the user of the test.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from random import SystemRandom

import pytest

ROOT = Path(__file__).resolve().parents[3]
DEPLOY = ROOT / "deploy"
#: The state machine that `Site.writing` needs, and the file of its module.
KEY_SET = "key_set:KeySet"
KEY_SET_FILE = Path(__file__).with_name("key_set.py")
#: The state machine of the guides.
STORE_FILE = ROOT / "examples/memstore/store.py"
# ssh can enter only namespaces that belong to the operator's user namespace.
_OPERATOR = "unshare --map-root-user --mount"
_OTHER = "unshare --mount --pid --kill-child"
# The interpreter or the checkout can be below /opt or /var/lib.
_BOOT = """
read -r pid _ < /proc/self/stat
[ $$ != 1 ] || mount -t proc proc /proc
for d in /opt/* /var/lib/* /etc/alternatives; do
  case "$KEEP" in *$d/*) mkdir -p ".$d"; mount --rbind "$d" ".$d";; esac
done
for d in opt var/lib etc; do mount --rbind $d /$d; done
echo $pid
exec "$@" >&2
"""
# The lines of all logs together in the report of a failure.
_LOG_LINES = 42
# The maximum number of characters of such a line.
_LOG_WIDTH = 220


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, f"timeout: {what}"
        time.sleep(0.1)


class Machine:
    """`root` has its /etc, /opt and /var/lib. Its processes end with the first one."""

    def __init__(self, root: Path, ip: str, unshare: str) -> None:
        self._unshare = unshare.split()
        self.root, self.ip, self.pid = root, ip, 0
        self.process: subprocess.Popen[bytes] | None = None
        for folder in ("etc/systemd/system", "opt", "var/lib/raftify"):
            (root / folder).mkdir(parents=True)
        (root / "etc/hosts").symlink_to(root.parent / "hosts")
        with suppress(FileNotFoundError):
            shutil.copy("/etc/ld.so.cache", root / "etc")
        for name, text in {
            "passwd": f"raftify:x:0:0::{root}:/bin/sh",
            "group": "raftify:x:0:",
            "nsswitch.conf": "hosts: files",
            "host.conf": "multi on",
            "resolv.conf": f"nameserver {ip}",
        }.items():
            (root / "etc" / name).write_text(text + "\n")
        self.environment = {
            "PATH": f"{root.parent}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KEEP": f"{sys.base_prefix}/ {sys.prefix}/ {ROOT}/ /etc/alternatives/",
            "MACHINE": str(root),
        }

    def start(self, command: Sequence[str] = ("cat",)) -> None:
        with (self.root / "log").open("a") as log:
            self.process = subprocess.Popen(
                [*self._unshare, "sh", "-ec", _BOOT, "sh", *command],
                cwd=self.root,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        assert self.process.stdout is not None
        self.pid = int(self.process.stdout.readline())
        (self.root / "pid").write_text(str(self.pid))
        (self.root / "ip").write_text(self.ip)

    def stop(self, number: int = signal.SIGKILL, timeout: float = 60) -> int:
        """Send a signal to the first process, and return its exit code."""
        assert self.process is not None
        if self.process.poll() is None:
            os.kill(self.pid, number)
        self.process.wait(timeout)
        with self.process:  # closes the pipes
            return self.process.returncode

    def enter(self) -> list[str]:
        pids = ["-p"] if "--pid" in self._unshare else []
        return ["nsenter", "-t", str(self.pid), "-U", "-m", *pids, "-w", "--preserve-credentials"]

    def run(self, script: str, *, code: int = 0) -> str:
        result = subprocess.run(
            [*self.enter(), "timeout", "300", "bash", "-c", script],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert result.returncode == code, f"{script}\n{result.stdout}\nlogs: {self.root.parent}"
        return result.stdout


class Site:
    """Machines, their names, and the machine of an operator with a client."""

    def __init__(self, root: Path) -> None:
        if subprocess.call(f"{_OPERATOR} {_OTHER} --mount-proc true", shell=True):
            pytest.fail("these tests need Linux with user namespaces, and util-linux")
        self.root = root
        # The ports are those of the recipes, so each site needs its own addresses.
        subnet = ".".join(map(str, SystemRandom().sample(range(1, 255), 2)))
        self.ips = (f"127.{subnet}.{i}" for i in count(1))
        self.machines: dict[str, Machine] = {}
        self.publish({})
        self.operator = Machine(root / "operator", next(self.ips), _OPERATOR)
        self.operator.environment["PYTHONPATH"] = str(ROOT)
        self.operator.start()
        self.acknowledged = self.operator.root / "acknowledged"
        self.acknowledged.touch()

    def add(self, name: str) -> Machine:
        unshare = f"nsenter -t {self.operator.pid} -U --preserve-credentials {_OTHER}"
        self.machines[name] = Machine(self.root / name, next(self.ips), unshare)
        return self.machines[name]

    def publish(self, names: Mapping[str, Sequence[str]]) -> None:
        """Replace all host names. The keys are IP addresses."""
        lines = [f"{ip} {name}\n" for ip in names for name in names[ip]]
        (self.root / "hosts.new").write_text("".join(lines))
        (self.root / "hosts.new").replace(self.root / "hosts")

    def close(self) -> None:
        for machine in (*self.machines.values(), self.operator):
            if machine.process is not None:
                machine.stop()

    def log_tails(self) -> str:
        """Return the last lines of the log of each machine that has one."""
        paths = {name: machine.root / "log" for name, machine in self.machines.items()}
        logs = {
            name: path.read_text(errors="replace").splitlines()
            for name, path in paths.items()
            if path.exists() and path.stat().st_size
        }
        return "\n".join(
            f"{name}: {line[:_LOG_WIDTH]}"
            for name, lines in logs.items()
            for line in lines[-(_LOG_LINES // len(logs)) :]
        )

    def wait_for_writes(self) -> None:
        size = self.acknowledged.stat().st_size
        wait_until(lambda: self.acknowledged.stat().st_size > size + 100, "writes succeed")

    @contextmanager
    def writing(self, addresses: Sequence[str], access: str) -> Iterator[None]:
        """Write before, during and after the block. Then check all acknowledged writes."""
        command = [sys.executable, "-m", "tests.external.operations.writer", access, *addresses]
        with subprocess.Popen(
            [*self.operator.enter(), *command], env=self.operator.environment, stdin=subprocess.PIPE
        ) as writer:
            self.wait_for_writes()
            yield
            self.wait_for_writes()
        assert writer.returncode == 0
