"""Write the data of one release into an archive, so that each later release must open it.

Usage: python -m scripts.generate.release_data NAME

The data is that of the raftify that Python imports. For an earlier commit, copy this file and
tests/compatibility/machines.py into its checkout, and run the command there. An existing archive is
never replaced.

tests/compatibility/releases/NAME.tar.xz has a folder for each kind of state machine, with:

    crashed/       a copy of the running node's directory, as SIGKILL would leave it
    stopped/       the directory after a clean stop
    backup         the file of `raftify-cli backup`
    words.json     for each of these three, the acknowledged words in the order of their results
    snapshot       the result of `snapshot`, as a program could save it (only the base classes)
    recordings/    the files of `StateMachineSuite` (not for each kind)

The log after the snapshot has plain and refused entries, digests, and changes of the membership.
The wall clock steps back, and is unset for some time. If the release has these features, the log
also has sessions with repetitions, runs, failed entries, a series of them, and the switch to
version 2.
"""

from __future__ import annotations

import asyncio
import io
import json
import socket
import sys
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
import time_machine

import raftify
from examples.kvstore.log_store import SqliteStore
from tests.compatibility import machines as untyped_machines

machines: Any = untyped_machines

_RELEASES = Path(machines.__file__).with_name("releases")
_START = datetime(2026, 1, 1, tzinfo=UTC)
_HAS_VERSIONS = hasattr(raftify.AbstractStateMachine, "machine_version")
#: Later releases have tags instead, and append no repetition.
_HAS_SESSIONS = find_spec("raftify.sessions") is not None
#: One command of these releases can discard several entries.
_HAS_SERIES = hasattr(raftify, "EntryDiscarded")
_DIGEST_INTERVAL = 0.2
_CLI = "import sys; from raftify.cli.main import main; sys.exit(main())"


class Site:
    """One node, and the record of its acknowledged words."""

    def __init__(self, kind: str, folder: Path, clock: Any) -> None:
        self._kind = kind
        self._folder = folder
        self._data = folder / "stopped"
        self._clock = clock
        self._rounds = 0
        self._acknowledged: dict[int, str] = {}
        self._words: dict[str, list[str]] = {}
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._address = f"127.0.0.1:{probe.getsockname()[1]}"

    async def write(self) -> None:
        async with self._running(version=1) as raft:
            await raft.admin.block_machines(["early"])
            await self._write_round(raft, takes_snapshot=True)
        for file in self._data.glob("snapshots/*.stop"):
            file.unlink()  # as after a crash, so that the later log is replayed
        async with self._running(version=2) as raft:
            if _HAS_VERSIONS:
                self._acknowledged[len(self._acknowledged) + 1] = "migrated"
            await raft.add_learner(2, "127.0.0.1:1", blocking=False)
            await raft.change_config(remove=[2])
            await raft.admin.block_machines(["late"])
            await self._write_with_wrong_clocks(raft)
            await _run("cp", "-a", self._data, self._folder / "crashed")
            self._record("crashed")
            # The first backup after a start can take a snapshot. The second one has entries.
            await _run(sys.executable, "-c", _CLI, "backup", self._address, self._folder / "backup")
            await self._write_with_wrong_clocks(raft)
            await _run(sys.executable, "-c", _CLI, "backup", self._address, self._folder / "backup")
            self._record("backup")
            await self._write_round(raft)
            assert await machines.read_words(raft, self._kind) == self._record("stopped")
            if self._kind in ("dataclass", "sqlite"):
                snapshot = await raft.read(lambda machine: machine.snapshot())
                (self._folder / "snapshot").write_bytes(snapshot)
        (self._folder / "words.json").write_text(json.dumps(self._words))

    @asynccontextmanager
    async def _running(self, version: int) -> AsyncIterator[raftify.Raft[Any]]:
        async with raftify.Raft.open(
            machines.create(self._kind, version, self._data),
            address=self._address,
            cluster=[self._address],
            data_dir=self._data,
            name="one",
            backend=SqliteStore if self._kind == "custom" else None,
            config=raftify.Config(
                cluster_id="compatibility",
                tick_interval=0.02,
                state_check_interval=_DIGEST_INTERVAL,
            ),
        ) as raft:
            await raft.ready(timeout=60)
            yield raft

    async def _write_with_wrong_clocks(self, raft: raftify.Raft[Any]) -> None:
        hour = _START + timedelta(hours=1)
        unset = datetime(1970, 1, 2, tzinfo=UTC)
        for time in (hour, hour - timedelta(seconds=30), unset, _START):
            self._clock.move_to(time)
            await self._write_round(raft)

    async def _write_round(self, raft: raftify.Raft[Any], *, takes_snapshot: bool = False) -> None:
        """Write a batch in a new session, and then one entry of each other kind."""
        self._rounds += 1
        name = self._rounds
        client: Any  # earlier releases have further methods
        async with raftify.create_client(self._address) as client:
            session = client.session() if _HAS_SESSIONS else client
            count = 60 if takes_snapshot else 8
            words = [f"{'refused' * (i == 3)}word {name}-{i}" for i in range(count)]
            batch = asyncio.gather(*(self._put(session, word) for word in words))
            if takes_snapshot:
                while not self._acknowledged:  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(0.001)
                await raft.admin.make_snapshot()
            await batch
            if _HAS_SESSIONS:
                await self._put_twice(client, session, f"repeated {name}")
            await self._put(client, f"plain {name}")
            if self._kind == "bytes":
                await self._put(client, f"\xc1raftify{' ' * 70}{name}")
            if _HAS_VERSIONS:
                await self._put(session, f"bug in a session {name}")
                await self._put(raft, f"bug {name}")
            if _HAS_SERIES:
                await asyncio.gather(*(self._put(raft, f"bug {name}-{i}") for i in range(12)))
            await self._put(session, f"last {name}")
        await asyncio.sleep(2 * _DIGEST_INTERVAL)

    async def _put(self, caller: object, word: str) -> None:
        try:
            self._acknowledged[await machines.propose(caller, self._kind, word)] = word
        except raftify.Rejected:
            assert word.startswith(("refused", "bug"))

    async def _put_twice(self, client: Any, session: object, word: str) -> None:
        """Send a request of a session again, as after a lost response."""
        kind, original = type(client), type(client).propose
        with patch.object(kind, "propose", autospec=True, side_effect=original) as calls:
            await self._put(session, word)
        await client.propose(calls.call_args.args[1])

    def _record(self, source: str) -> list[str]:
        self._words[source] = [word for _, word in sorted(self._acknowledged.items())]
        return self._words[source]


async def _run(*command: object) -> None:
    process = await asyncio.create_subprocess_exec(*map(str, command))
    if await process.wait():
        sys.exit(f"{command} has failed")


def _write_recordings(kind: str, folder: Path) -> None:
    for version in (1, 2):
        with suppress(pytest.fail.Exception):  # it reports the new file
            machines.suite_of(kind, version, folder).test_recorded_versions_are_unchanged()


def _pack(directory: Path) -> bytes:
    """Return an archive without owners. It omits the lock files, which contain process ids."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as tar:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not path.name.lower().endswith("lock"):
                member = tarfile.TarInfo(path.relative_to(directory).as_posix())
                member.size = path.stat().st_size
                tar.addfile(member, io.BytesIO(path.read_bytes()))
    return packed.getvalue()


def main(name: str) -> None:
    archive = _RELEASES / f"{name}.tar.xz"
    if archive.exists():
        sys.exit(f"{archive} exists. Users can have such data, so it must stay as it is")
    machines.IS_WRITING = True
    host = patch("socket.gethostname", return_value="host")  # a lock stores it
    with TemporaryDirectory() as temporary, host:
        for kind in machines.CLASSES:
            folder = Path(temporary, kind)
            folder.mkdir()
            with time_machine.travel(_START) as clock:
                asyncio.run(Site(kind, folder, clock).write())
            if _HAS_VERSIONS and kind in ("typed", "dataclass", "sqlite"):
                _write_recordings(kind, folder / "recordings")
        archive.write_bytes(_pack(Path(temporary)))


if __name__ == "__main__":
    main(sys.argv[1])
