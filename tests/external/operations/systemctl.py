"""Replaces systemctl on a `Machine`. It runs the installed unit, but does not restart it itself."""

from __future__ import annotations

import os
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from select import select
from string import Template

UNIT = Path("/etc/systemd/system/raftify.service")
PID = Path("/etc/raftify.pid")
#: This program runs without the import path of the tests.
pidfd_open = runpy.run_path(str(Path(__file__).parents[2] / "support/linux.py"))["pidfd_open"]


def read_unit(path: Path = UNIT) -> dict[str, list[str]]:
    unit = defaultdict(list)
    for line in path.read_text().replace("\\\n", " ").splitlines():
        key, _, value = line.partition("=")
        unit[key].append(value)
    return unit


def has_ended(timeout: float = 0) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):
        return bool(select([pidfd_open(int(PID.read_text()))], [], [], timeout)[0])
    return True


def start() -> None:
    if not has_ended():
        return
    unit, machine = read_unit(), Path(os.environ["MACHINE"])
    lines = unit["Environment"]
    for file in unit["EnvironmentFile"]:
        if not file.startswith("-") or Path(file[1:]).exists():
            lines += Path(file.lstrip("-")).read_text().splitlines()
    variables = defaultdict(str, dict(line.split("=", 1) for line in lines))
    variables["CREDENTIALS_DIRECTORY"] = "/etc/systemd"
    for name, _, file in (each.partition(":") for each in unit["LoadCredential"]):
        shutil.copy(file, f"/etc/systemd/{name}")
    for name in unit["StateDirectory"][0].split():
        Path("/var/lib", name).mkdir(exist_ok=True)
    command = Template(unit["ExecStart"][0]).substitute(variables)
    for host in ("0.0.0.0", "127.0.0.1"):
        command = command.replace(host, (machine / "ip").read_text())
    with (machine / "log").open("a") as log:
        process = subprocess.Popen(
            shlex.split(command),
            env={**os.environ, **variables},
            cwd=unit["WorkingDirectory"][0],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    PID.write_text(str(process.pid))


def stop(name: str = "") -> None:
    unit = read_unit()
    if not has_ended():
        os.kill(int(PID.read_text()), signal.Signals[name or unit["KillSignal"][0]])
        assert has_ended(float(unit["TimeoutStopSec"][0]))


if __name__ == "__main__":
    match " ".join(sys.argv[1:]):
        case "start raftify" | "enable --now raftify":
            start()
        case "stop raftify" | "disable --now raftify":
            stop()
        case "restart raftify":
            stop()
            start()
        case "kill -s KILL raftify":
            stop("SIGKILL")
        case "is-active --quiet raftify":
            sys.exit(3 if has_ended() else 0)
        case other:
            assert other == "daemon-reload"
