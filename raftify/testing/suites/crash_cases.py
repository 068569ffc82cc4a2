"""Storage tests for durability: after the store is reopened, and after its process was killed."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from raftify.concurrency.subprocesses import class_reference, subprocess_environment
from raftify.core.types import HardState
from raftify.errors import StorageIdentityMismatch
from raftify.raft.storage import MemStorage, StableStorage, StoreIdentity, WriteBatch
from raftify.raft.wire.records import SnapshotDescriptor
from raftify.testing.suites.log_cases import Cases, StorageLocation
from raftify.testing.suites.storage_data import (
    IDENTITY,
    MEMBERS,
    contents,
    describe,
    make_entries,
    make_snapshot,
    take_step,
)

#: A writer is killed at a random time within the next steps, but after this many seconds at most.
_MAX_STEPS_UNTIL_KILL: Final = 4
_MAX_SECONDS_UNTIL_KILL: Final = 1.0


class ReopeningCases(Cases):
    """Tests that all data is still there after the store was closed and reopened.

    The inherited tests also run with a store that was reopened after `initialize`.
    """

    @pytest.fixture
    def storage(self, location: StorageLocation) -> StableStorage:
        """A store of node 1 in a new cluster of three, reopened once."""
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        storage.close()
        return location.open()

    def test_all_data_is_there_after_reopening(self, location: StorageLocation) -> None:
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        steps: list[Callable[[StableStorage], object]] = [
            lambda s: s.write(WriteBatch(entries=make_entries(2, 30))),
            lambda s: s.write(WriteBatch(hard_state=HardState(1, 2, 20), must_sync=False)),
            lambda s: s.write(WriteBatch(entries=make_entries(25, 27, 2))),
            lambda s: s.write(WriteBatch(membership=replace(MEMBERS, index=20, max_id=9))),
            lambda s: s.save_peer_store_id(2, "two"),
            lambda s: s.save_snapshot(make_snapshot(s, 10)),
            lambda s: s.compact(8),
            lambda s: s.write(WriteBatch(snapshot=make_snapshot(s, 22))),
            lambda s: s.write(WriteBatch(entries=make_entries(27, 29, 2))),
            lambda s: s.write(WriteBatch(snapshot=make_snapshot(s, 40, 3, b"x" * 100_000))),
            lambda s: s.write(WriteBatch(entries=make_entries(41, 45, 3))),
            lambda s: s.save_peer_store_id(2, ""),
            lambda s: s.save_snapshot(make_snapshot(s, 44, 3)),
            lambda s: s.compact(45),
        ]
        for step in steps:
            step(storage)
            before = contents(storage)
            storage.close()
            storage = location.open()
            assert contents(storage) == before
            descriptor = SnapshotDescriptor.decode(storage.latest_snapshot().data)
            with storage.open_snapshot(storage.latest_snapshot()) as file:
                assert len(file.read()) == descriptor.size_bytes

    def test_identity_is_there_after_reopening(self, location: StorageLocation) -> None:
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        storage.close()
        storage = location.open()
        with pytest.raises(StorageIdentityMismatch):
            storage.initialize(StoreIdentity("stores", 2, "other"), MEMBERS)


class CrashCases(Cases):
    """Tests that writes survive when the writing process is killed with SIGKILL.

    They do not test power failures: the operating system still has the data that a killed process
    wrote but did not sync. See docs/extending/storage.md.
    """

    #: Number of processes that are killed, one after the other, with the same store.
    kill_rounds = 6

    def check_directory(self, directory: Path) -> None:
        """Make further checks after each kill. Override it if needed. The store is closed."""

    def test_writes_survive_a_kill_between_writes(self, location: StorageLocation) -> None:
        """No write is in progress, so the store must contain exactly the completed ones."""

        def run_writer(first_seed: int, rng: random.Random) -> int:
            count = rng.randint(1, 60)
            return self._run_and_kill(
                location.directory, first_seed, steps=count, pause=True, rng=rng
            )

        self._kill_repeatedly(location, run_writer, may_be_ahead=False)

    def test_writes_survive_a_kill_at_any_time(self, location: StorageLocation) -> None:
        """The write in progress must be stored completely or not at all."""

        def run_writer(first_seed: int, rng: random.Random) -> int:
            count = rng.randint(1, 120)
            return self._run_and_kill(
                location.directory, first_seed, steps=count, pause=False, rng=rng
            )

        self._kill_repeatedly(location, run_writer, may_be_ahead=True)

    def _kill_repeatedly(
        self,
        location: StorageLocation,
        run_writer: Callable[[int, random.Random], int],
        *,
        may_be_ahead: bool,
    ) -> None:
        """Run and kill writers, and compare the store each time with one in memory.

        With `may_be_ahead`, the store may contain one more step than the writer reported.
        """
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        storage.close()
        model = MemStorage.create()
        model.initialize(IDENTITY, MEMBERS)
        rng = random.Random(3)
        seed = 0
        for _ in range(self.kill_rounds):
            reported = run_writer(seed, rng)
            seed = _take_steps(model, seed, reported)
            storage = location.open()
            found = describe(storage)
            if may_be_ahead and found != describe(model):
                seed = _take_steps(model, seed, seed)
            _check_equal(found, model, reported)
            storage.close()
            self.check_directory(location.directory)
        assert seed > self.kill_rounds

    def _run_and_kill(
        self, directory: Path, first_seed: int, *, steps: int, pause: bool, rng: random.Random
    ) -> int:
        """Start a writer process and kill it after at least `steps` steps.

        With `pause`, the writer stops writing after `steps` steps and waits for the signal. Returns
        the seed of the last step that the writer reported as completed.
        """
        arguments = {
            "suite": class_reference(type(self)),
            "directory": str(directory),
            "first_seed": first_seed,
            "pause_before": first_seed + steps if pause else None,
        }
        command = [
            sys.executable,
            "-m",
            "raftify.testing.suites.crash_writer",
            json.dumps(arguments),
        ]
        with subprocess.Popen(  # noqa: S603 - our own module
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=subprocess_environment()
        ) as writer:
            try:
                assert writer.stdout is not None
                output, started = b"", time.monotonic()
                while output.count(b"\n") < steps + pause:
                    part = os.read(writer.stdout.fileno(), rng.randint(1, 4096))
                    assert part, "the writer process failed; its error is on stderr"
                    if not output:
                        started = time.monotonic()
                    output += part
                if not pause:
                    # Directly after a report, the next step has hardly started. Wait for a random
                    # time, so that the kill hits any part of a step.
                    step_seconds = (time.monotonic() - started) / steps
                    delay = _MAX_STEPS_UNTIL_KILL * rng.random() * step_seconds
                    time.sleep(min(delay, _MAX_SECONDS_UNTIL_KILL))
            finally:
                writer.kill()
            output += writer.stdout.read()
        complete_lines = output[: output.rindex(b"\n")].removesuffix(b"\nwaiting")
        return int(complete_lines.split()[-1])


def _take_steps(model: StableStorage, seed: int, last_seed: int) -> int:
    """Repeat the steps from `seed` to `last_seed` in `model`. Return the next seed."""
    for step_seed in range(seed, last_seed + 1):
        take_step(model, step_seed)
    return last_seed + 1


def _check_equal(found: object, model: StableStorage, reported: int) -> None:
    """Compare the result of `describe` with the model, and name the first part that differs."""
    expected = describe(model)
    assert isinstance(found, tuple)
    assert isinstance(expected, tuple)
    for name, found_part, expected_part in zip(
        ("bounds", "entries", "hard state", "membership", "store ids", "snapshot"),
        found,
        expected,
        strict=True,
    ):
        assert found_part == expected_part, (
            f"wrong {name} after the writer completed step {reported} and was killed"
        )
