"""Takes backups during a fault run, and checks that each of them restores to a serving cluster.

The restored node has the last release. Its `apply` raises for the writes for which it has raised on
all members. No operator helps it.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from raftify import RaftifyError
from raftify.features.backups import restore_backup
from raftify.settings.peers import Address
from raftify.storage.backup_file import read_backup
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import Actor, sleep_until_end
from raftify.testing.simulation import simulate
from tests.support.backups import read_all
from tests.support.inspection import inside
from tests.support.releases.ledger import contradictions


@dataclass
class Backup:
    """A backup file, and the facts for its check.

    Attributes:
        results: the results that clients had when the backup began, by the line of their entry.
        bad_interval: that of the workload when the backup ended.
    """

    name: str
    data: bytes
    is_stale: bool
    results: dict
    bad_interval: int


class BackupTaker(Actor):
    """Takes backups of random members at random times, and some directly after a failure."""

    def __init__(self, context, workload, facts):
        super().__init__(context)
        self._workload = workload
        self._facts = facts
        self._random = Random(f"{context.config.seed}/backups")
        self._backups = []
        self._final_lines = []

    async def run(self):
        context, random = self.context, self._random
        while not context.over:
            await sleep_until_end(context, random.uniform(0.5, 4))
            is_stale = random.random() < 0.5
            if random.random() < 0.5:  # the log then can have an entry without its rejection
                await context.cluster.until(lambda: context.over or bool(self._failed_nodes()))
            if nodes := self._failed_nodes() or context.running():
                name = "stale backup" if is_stale else "backup"
                taking = self._take(name, random.choice(nodes), is_stale=is_stale)
                await context.run_and_count(name, context.requests, taking)

    def _failed_nodes(self):
        return [*filter(self._facts.failed_index, self.context.running())]

    async def _take(self, kind, node, *, is_stale):
        name = f"the {kind} of {node.name} at {self.context.now:.3f} s"
        results = self._workload.known_results(self.context)
        async with asyncio.timeout(5):
            data = await node.call(lambda _: read_all(inside(node).api, timeout=3, stale=is_stale))
        self._backups.append(Backup(name, data, is_stale, results, self._workload.bad_interval))

    async def finish(self, members):
        self._final_lines = [*members[0].machine.rows()]

    def restore_all(self):
        """Restore each backup in a separate simulation. Call it after the run."""
        for backup in self._backups:
            simulate(
                partial(self._check, backup),
                machine=partial(self._workload.last_release, backup.bad_interval),
                # With the seed of the run, the node would get the id of a caller in the backup.
                seed=f"{self.context.config.seed}/restored",
            )

    async def _check(self, backup, cluster):
        workload = self._workload
        node = _restore(backup.data, cluster)
        number = next(filter(workload.is_harmless, iter(self.context.next_number, None)))
        try:
            await node.raft.propose(workload.plain_write(number), timeout=30)
        except RaftifyError as error:
            pause = inside(node).pause
            raise CheckFailed(f"{backup.name} does not serve: {pause or error}") from error
        *lines, _ = node.machine.rows()
        if changed := set(lines) - workload.calls(self.context).keys():
            raise CheckFailed(f"{backup.name} has values that no client has written: {changed}")
        if backup.is_stale:
            return
        if wrong := contradictions(backup.results, node.machine):
            raise CheckFailed(f"{backup.name} contradicts the results of {wrong}")
        if lines != self._final_lines[: len(lines)]:
            raise CheckFailed(f"{backup.name} is no beginning of the final state")


def _restore(data, cluster):
    """Restore the backup file `data` to the disk of a new machine, and start its node."""
    node = cluster.new_machine()
    with TemporaryDirectory() as folder:
        file = Path(folder, "backup")
        file.write_bytes(data)
        membership = restore_backup(
            file,
            read_backup(file, lambda *_: None),
            Path(folder, "data"),
            Address.parse(node.address),
            open_storage=lambda _: node.storage.open(),
            after_term=0,
            on_progress=lambda *_: None,
        )
    (node.id,) = membership.peers
    cluster.nodes[node.id] = node
    node.start()
    return node
