"""Random operations on a faulty disk: `python -m tests.testing.simulation.disk_lives 0 100`.

A storage in memory executes the same operations. Both must have the same content after each one.
After a crash or an error, the operation must have taken effect completely or not at all. At the end
of each run, the disk damages some data. The storage must detect this, or return the correct
content. The program stops at the first seed that fails.
"""

from __future__ import annotations

from collections import Counter
from random import Random

from raftify.errors import StorageCorrupted, StorageError, StorageFull
from raftify.settings.config import Config
from raftify.storage import MemStorage, StableStorage
from raftify.testing.simulation.disk import SimulatedDisk
from raftify.testing.simulation.disk_files import ProcessIsDead
from raftify.testing.suites.log_cases import IDENTITY, MEMBERS, describe, take_step
from tests.support.arguments import seeds

STEPS = 120


class StorageRun:
    """One run: a simulated disk with its storage, and a storage in memory as the model."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._random = Random(f"life {seed}")
        self._disk = SimulatedDisk(Random(seed))
        self._config = Config(entry_cache_bytes=self._random.choice([0, 1500, 1 << 20]))
        self._storage: StableStorage = self._disk.open(self._config)
        self._storage.initialize(IDENTITY, MEMBERS)
        self._model = MemStorage.create()
        self._model.initialize(IDENTITY, MEMBERS)
        self.seen: Counter[str] = Counter()

    def run(self) -> None:
        """Execute the operations. Raise AssertionError if the content is wrong."""
        for step in range(self._seed * 1000, self._seed * 1000 + STEPS):
            self._inject_fault()
            self._execute(step)
            self._disk.full = self._disk.fail_writes = self._disk.fail_reads = False
        self._damage()

    def _inject_fault(self) -> None:
        disk, random = self._disk, self._random
        fault = random.random()
        if fault < 0.15:
            disk.crash_after(random.randrange(6))
        elif fault < 0.2:
            disk.crash(power_lost=random.random() < 0.5)
            self._storage = disk.open(self._config)
        elif fault < 0.25:
            disk.room_bytes = random.randrange(5000)
        elif fault < 0.3:
            disk.fail_writes = True
        elif fault < 0.33:
            disk.fail_reads = True

    def _execute(self, step: int) -> None:
        disk = self._disk
        try:
            take_step(self._storage, step)
        except StorageCorrupted as error:
            raise AssertionError(f"step {step}: an intact log was reported as corrupted") from error
        except StorageError as error:
            self.seen[type(error).__name__] += 1
            disk.full = disk.fail_writes = disk.fail_reads = False
            if isinstance(error, ProcessIsDead):
                self._storage = disk.open(self._config)
                took_effect = describe(self._storage) != describe(self._model)
                self.seen["crash after the step" if took_effect else "crash before the step"] += 1
                if took_effect:
                    take_step(self._model, step)
            elif not isinstance(error, StorageFull) and "Input/output error" not in str(error):
                raise
        else:
            disk.full = disk.fail_writes = disk.fail_reads = False
            take_step(self._model, step)
        assert describe(self._storage) == describe(self._model), f"step {step}"

    def _damage(self) -> None:
        disk = self._disk
        inject = self._random.choice([disk.torn_write, disk.flip_bit, disk.stale_read])
        damaged = inject()
        disk.crash()
        try:
            found = describe(disk.open(self._config))
        except StorageCorrupted:
            self.seen[f"{inject.__name__} detected"] += 1
            return
        self.seen[f"{inject.__name__} harmless"] += 1
        assert found == describe(self._model), f"{damaged} was read as valid"


def main() -> None:
    """Run the seeds. Print how often each error and each kind of damage occurred."""
    seen: Counter[str] = Counter()
    first, end = seeds("tests.testing.simulation.disk_lives", __doc__)
    for seed in range(first, end):
        run = StorageRun(seed)
        try:
            run.run()
        except BaseException:
            print(f"seed {seed}:")  # noqa: T201 - output of the program
            raise
        seen += run.seen
    print(dict(seen))  # noqa: T201 - output of the program


if __name__ == "__main__":
    main()
