"""A cluster whose machines can lose power. `disks.py` serves their disks."""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import signal
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from examples.support.children import Child, ChildFailed
from tests.robustness.chaos.cluster import SETTINGS, Cluster, Machine, NotRecovered
from tests.robustness.chaos.power.model import LOSSES
from tests.robustness.chaos.volumes import Directory

#: A short log, so that a member that was down for a second needs a snapshot.
_SETTINGS = {**SETTINGS, "snapshot_entries": 200, "snapshot_keep_entries": 20}


class Moment(NamedTuple):
    """Selects the step of a disk before which the power fails; `file_system.py` has the steps.

    Attributes:
        pattern: a regular expression for the steps that count.
        steps: the power fails before a random one of the next so many steps that count.
        seconds: the power fails after this time if the disk has had fewer steps.
        after: a regular expression for a step that must occur before the others count.
    """

    pattern: str
    steps: int
    seconds: float
    after: str = ""


#: The first start, in which the members create the cluster.
_FIRST_START = Moment("^(?!write)", 25, 6.0)


def missing_requirement() -> str:
    """Return the reason why this process cannot mount the disks, or "" if it can."""
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError as error:
        return f"cannot open /dev/fuse ({error.strerror}): run as root, on Linux with FUSE"
    try:
        importlib.import_module("mfusepy")
    except ImportError:
        return "the package mfusepy is missing: `make chaos` installs it"
    except OSError:
        return "libfuse is missing: on Debian and Ubuntu, install the package libfuse3-3"
    return ""


class PowerVolume(Directory):
    """A disk in the process `disks`."""

    kind = "disks that lose unsynced data"

    def __init__(self, path: Path, disks: Child) -> None:
        super().__init__(path)
        self._disks = disks

    async def open(self) -> None:
        await super().open()
        await self._disks.call("add", str(self.path))

    async def close(self) -> None:
        await self._disks.call("remove", str(self.path))
        self.path.rmdir()


@dataclass(kw_only=True)
class PowerCluster(Cluster):
    """Machines that run `member.py`. `events` counts what the faults have done."""

    disks: Child
    random: Random
    events: Counter[str] = field(default_factory=Counter)
    #: The last process of each machine, also if it is not a member yet.
    _processes: dict[str, Child] = field(default_factory=dict)

    async def form(self, size: int) -> None:
        """Create the cluster. All machines lose power once during their first start."""
        machines = [await self.add_machine() for _ in range(size)]
        await self.begin_starts(machines)
        await self.cut_power(machines, _FIRST_START)
        await self.start_all(machines)

    async def start_all(self, machines: list[Machine]) -> None:
        """Start these nodes after a power cut, together: each one waits for a majority.

        Raises:
            NotRecovered: a member has a new id. It has lost its log, or has taken it for a copy.
                The other members would hide this loss.
        """
        earlier_ids = [machine.node_id for machine in machines]
        async with asyncio.TaskGroup() as group:
            for machine in machines:
                group.create_task(self.start(machine))
        for machine, earlier_id in zip(machines, earlier_ids, strict=True):
            if earlier_id not in (0, machine.node_id):
                raise NotRecovered(f"{machine.name} has lost its log and has joined again")

    async def begin_starts(self, machines: Iterable[Machine]) -> None:
        """Start the processes of these nodes, without waiting for them."""
        for machine in machines:
            await self._spawn(machine, {})

    def process_of(self, machine: Machine) -> Child:
        """Return the last process of a machine. It can be starting, running or gone."""
        return self._processes[machine.name]

    async def _spawn(self, machine: Machine, settings: dict[str, Any]) -> Child:
        child = await self.children.spawn(
            "tests.robustness.chaos.power.member",
            "--address", machine.address,
            "--cluster", *(m.address for m in self.machines.values()),
            "--data-dir", str(machine.log_dir),
            "--settings", json.dumps({**_SETTINGS, **settings}),
            *["--sqlite"] * self.in_sqlite,
            log=self.directory / f"{machine.name}.txt",
            under=self.network.prefix(machine.name),
        )  # fmt: skip
        self._processes[machine.name] = child
        return child

    async def cut_power(
        self, machines: list[Machine], moment: Moment, *, command: str = "", loss: str = ""
    ) -> str:
        """Cut the power of `machines` at the same moment, and restore it. Start no node.

        Args:
            moment: refers to the disk of the first machine. If its node exits earlier, the power
                fails then.
            command: is sent to all these nodes when the cut is planned.
            loss: a key of `LOSSES`; by default a random one.

        Returns:
            The step before which the power has failed, or "" if the moment has not come.

        Raises:
            NotRecovered: a node has exited for another reason than the cut or the command "quit".
        """
        children = [self.process_of(machine) for machine in machines]
        paths = [str(machine.volume.path) for machine in machines]
        pids = {path: child.pid for path, child in zip(paths, children, strict=True)}
        for machine, child in zip(machines, children, strict=True):
            if not child.running:
                await self._check_exit_code(machine, child, -signal.SIGKILL)
        skip = self.random.randrange(moment.steps)
        await self.disks.call("plan_cut", pids, paths[0], moment.pattern, skip, moment.after)
        async with asyncio.TaskGroup() as group:
            for child in children if command else ():
                group.create_task(_send(child, command))
            with suppress(TimeoutError):
                await asyncio.wait_for(children[0].gone(), moment.seconds)
            step: str = await self.disks.call("finish_cut")
        loss = loss or self.random.choice(list(LOSSES))
        self.events["power cuts"] += 1
        self.events["cuts at a chosen step"] += bool(step)
        for machine, child, path in zip(machines, children, paths, strict=True):
            machine.child = None
            code = await child.quit()
            if code != -signal.SIGKILL and (code, command) != (0, "quit"):
                raise NotRecovered(f"{machine.name} exited with code {code}; see {child.log}")
            lost = await self.disks.call("restore_power", path, loss)
            self.events.update(lost)
            when = f"before {machines[0].name}: {step}" if step else "between two steps"
            self.note(machine, f"power cut {when}; the disk loses {loss}: {lost}")
        return step

    def note(self, machine: Machine, text: str) -> None:
        """Add a line to the log of a node that is not running, to explain its next start."""
        with self.process_of(machine).log.open("a") as log:
            log.write(f"--- {text}\n")

    async def close(self) -> None:
        # A disk cannot be unmounted while a node that is still starting uses it.
        for child in self._processes.values():
            await child.kill()
        await super().close()


async def _send(child: Child, command: str) -> None:
    """Send a command that the power cut may interrupt."""
    with suppress(ChildFailed):
        await child.call(command)
