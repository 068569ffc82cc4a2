"""`raftify-cli replay` on the directories of real nodes."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftify import CommandFailed, Config, Node, State, command, context, migration
from raftify.cli.main import main
from raftify.model.debugging.replay import _difference, _different_fields, _try_upgrade, json_value
from raftify.model.schema.methods import encode_value
from raftify.raft.sessions import OPEN_ENTRY, REQUEST, SESSION_PREFIX
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture
from tests.support.states import started

pytestmark = pytest.mark.real


@dataclass
class Note:
    text: str
    stamp: str


class Notes(State):
    notes: list[Note] = field(default_factory=list)
    title: str = ""

    @command
    def add(self, text: str) -> int:
        self.notes.append(Note(text, f"{context().now} {context().random.random()}"))
        print("this must not be in the JSON output")  # noqa: T201 - tested
        if not text:
            raise ValueError
        return context().index


if TYPE_CHECKING:
    NewNote = Note
else:
    NewNote = make_dataclass("Note", [("likes", int, 0)], bases=(Note,))


class Extended(State):
    notes: list[NewNote] = field(default_factory=list)
    title: str = ""
    count: int = 0

    @command
    def add(self, text: str) -> int:
        self.notes.append(NewNote(text, f"{context().now} {context().random.random()}"))
        self.count += 1
        if not text:
            raise ValueError
        return context().index

    @migration(version=2)
    def set_title(self) -> None:
        self.title = self.notes[-1].text


class OtherResult(Notes):
    @command
    def add(self, text: str) -> int:
        return super().add(text) * (text == "a")


class OtherState(Notes):
    @command
    def add(self, text: str) -> int:
        return super().add(text.upper())


class FailingMigration(Notes):
    @migration(version=2)
    def fail(self) -> None:
        raise KeyError(self.notes[-1].text)


class InvalidMigration(Notes):
    @migration(version=2)
    def store_a_path(self) -> None:
        vars(self)["title"] = Path()


class WithoutCommand(State):
    @migration(version=2, removes=("add", "notes", "title", "Note.text", "Note.stamp"))
    def remove_all(self) -> None:
        pass


class UnorderedMigration(Notes):
    @migration(version=2)
    def join(self) -> None:
        self.title = "".join(set("abcdefghijklmnop"))


class WithoutTitle(State):
    notes: list[Note] = field(default_factory=list)
    add = Notes.add

    @migration(version=2, removes=("title",))
    def remove_title(self) -> None:
        pass


@dataclass
class Recorded:
    """A stopped node, the index of each note, and the final state."""

    data: Path
    archive: str
    indexes: dict[str, int]
    state: Any


async def record(path: Path, **settings: Any) -> Recorded:
    address, indexes, archive = free_address(), {}, path / "archive"
    config = Config(
        tick_interval=0.01, archive_compacted_logs=True, compacted_log_dir=archive, **settings
    )
    node = Node(Notes, address=address, cluster=address, data_dir=path / "data", config=config)
    async with node:
        session = await node.raft.propose(OPEN_ENTRY)
        request = node.raft.state_machine().definition.commands["add"].encode_call(("a",), {})
        entry = REQUEST.pack(SESSION_PREFIX, int.from_bytes(session), 0, 0) + request
        for text in ("a", "b", "c"):
            indexes[text] = await node.call(Notes.add, text)
            await node.raft.propose(entry)  # runs only the first time
            if text != "c":
                await node.raft.make_snapshot()
        with pytest.raises(CommandFailed):
            await node.call(Notes.add, "")
        indexes["d"] = await node.call(Notes.add, "d")
        state = await node.read(json_value)
    assert texts(state) == ["a", "a", "b", "c", "", "d"]
    return Recorded(path / "data", f"--archive={archive}", indexes, state)


def texts(state: Any) -> list[str]:
    return [note["text"] for note in state["notes"]]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Recorded:
    return asyncio.run(record(tmp_path_factory.mktemp("replay"), snapshot_keep_entries=0))


Replay = Callable[..., Any]


@pytest.fixture
def replay(node: Recorded, capsys: pytest.CaptureFixture[str]) -> Replay:
    """Returns the JSON output after a success, and otherwise the text."""

    def run(*options: str, code: int = 0, state: str = "Notes", data: Path = node.data) -> Any:
        options += () if code else ("--json",)
        capsys.readouterr()
        actual = main(["replay", str(data), f"{__name__}:{state}", *options])
        out, err = capsys.readouterr()
        assert actual == code, out + err
        return out + err if code else json.loads(out)

    return run


def test_duplicates_and_clocks_are_as_on_the_node(node: Recorded, replay: Replay) -> None:
    before = (node.data / "log.mdb").stat().st_mtime_ns
    recent, complete = replay(), replay(node.archive)
    assert recent["state"] == complete["state"] == node.state
    assert node.indexes["b"] < recent["snapshot_index"] < node.indexes["c"]
    assert complete["snapshot_index"] is None
    assert (node.data / "log.mdb").stat().st_mtime_ns == before


def test_until(node: Recorded, replay: Replay) -> None:
    first = f"--until={node.indexes['a']}"
    assert texts(replay(first, node.archive)["state"]) == ["a"]
    for index in range(node.indexes["c"], node.indexes["d"]):
        assert texts(replay(f"--until={index}")["state"])[-1] in ("c", "")
    assert "need a complete --archive" in replay(first, code=2)
    assert f"to {node.indexes['d']} are available" in replay("--until=999", code=2)
    assert "no State class" in replay("--until=1", node.archive, code=2)


@pytest.mark.long
def test_new_fields_and_a_new_name_are_no_difference(
    node: Recorded, replay: Replay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify.cli.stored_log._BATCH_BYTES", 100)
    for start in ("--from-snapshot", node.archive):
        assert replay(start, f"--compare={__name__}:Extended")["comparison"] == {
            "version": 2,
            "first_difference": None,
            "different_fields": [],
            "replay_error": None,
            "upgrade_error": None,
            "removed": [],
            "changed": [{"place": "title", "old": "''", "new": "'d'"}],
        }


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        ("OtherResult", "index {b}: add('b')\n  old: returned {b}\n  new: returned 0\n"),
        ("OtherState", "results: equal\ncommon fields: different in notes\n"),
        ("FailingMigration", "raised KeyError: 'd'"),
        ("InvalidMigration", "the snapshot of the new state raised ConfigError"),
        ("WithoutCommand", "cannot apply entry {a}: WithoutCommand has no command add"),
        ("WithoutCommand", "try --from-snapshot"),
        pytest.param("UnorderedMigration", "is not deterministic", marks=pytest.mark.long),
    ],
)
def test_compare_finds_problems(node: Recorded, replay: Replay, new: str, expected: str) -> None:
    output = replay(node.archive, f"--compare={__name__}:{new}", code=1)
    assert expected.format(**node.indexes) in output


@pytest.mark.long
def test_removed_names_are_printed_and_old_failures_are_not(
    node: Recorded, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    new = f"--compare={__name__}:WithoutTitle"
    assert main(["replay", str(node.data), f"{__name__}:Notes", new]) == 0
    assert capsys.readouterr().out.endswith("succeeded\nthe upgrade deletes: title\n")
    assert not caplog.records


class Wiping(Notes):
    @migration(version=2)
    def wipe(self) -> None:
        self.notes.clear()


@pytest.mark.long
def test_the_changes_of_a_migration_are_printed(
    node: Recorded, capsys: pytest.CaptureFixture[str]
) -> None:
    new = f"--compare={__name__}:Wiping"
    assert main(["replay", str(node.data), f"{__name__}:Notes", new]) == 0
    output = capsys.readouterr().out
    assert "common fields: equal before the migration\n" in output
    assert output.endswith("\n  notes: 6 items -> 0 items\n")


class Status(Enum):
    NEW = 1


@dataclass
class Token:
    ids: set[int] = field(repr=False)


class Tokens(State):
    @command
    def token(self) -> Token:
        return Token(set())


class Lists(State):
    items: dict[str, list[Status]] = field(default_factory=lambda: {"a": [Status.NEW]})


class Deques(State):
    items: dict[str, deque[Status]] = field(default_factory=lambda: {"a": deque([Status.NEW])})


class Converted(Deques):
    @migration(version=2)
    def convert(self) -> None:
        self.items = {key: deque(value) for key, value in self.items.items()}


class WithoutEnum(State):
    items: dict[str, list[int]] = field(default_factory=dict)


def test_changed_types_need_a_migration() -> None:
    old = started(Lists)
    assert _different_fields(old, started(Deques)) == ["items"]
    assert "objects of the class Status" in str(_try_upgrade(old, WithoutEnum, 9, []))
    assert "has a list where its type hint has deque" in str(_try_upgrade(old, Deques, 9, []))
    assert _try_upgrade(old, Converted, 9, []) is None


def test_results_are_compared_by_value() -> None:
    first, equal, other = (encode_value({"ids": ids}) for ids in ([0, 8], [8, 0], [1]))
    assert not _difference(started(Tokens), 1, b"token \x90", first, equal)
    assert _difference(started(Tokens), 1, b"token \x90", first, other)


def test_a_wrong_class(replay: Replay) -> None:
    assert "cannot restore the snapshot" in replay(state="WithoutCommand", code=1)
    assert "subclass of raftify.State" in replay(state="Note", code=2)


def test_values_that_json_does_not_have() -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    values = (deque([b"\xff"]), {1: {2}}, {(1, 2): 3}, float("inf"), cycle)
    assert [*map(json_value, values)] == [["ff"], {"1": [2]}, "{(1, 2): 3}", "inf", "[[...]]"]
