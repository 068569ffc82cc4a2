"""`describe tables`, `describe records` and `describe logs` for a `State` class."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec import msgpack, structs

from raftify import Config, QueryFailed
from raftify.cli.main import main
from raftify_objects import Node, State, Table, command
from raftify_objects.prefixes import PAGE_PREFIX
from raftify_objects.shapes.shape import Shape
from raftify_objects.store.memory import MemoryRecords
from raftify_objects.store.pages import PageRequest, RecordPage, answer_page_query
from raftify_objects.store.records import SESSIONS, Changes
from tests.cli.log_directories import create_sample_log
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address


@dataclass
class Seat:
    holder: str


class Theatre(State):
    seats: Table[tuple[str, int], Seat]
    name: str = "\x1b[2J"

    @command
    def book(self, row: str, count: int, holder: str) -> None:
        for number in range(count):
            self.seats[row, number] = Seat(holder)

    @command
    def cancel(self, row: str, number: int) -> None:
        del self.seats[row, number]

    @command
    def close(self) -> None:
        self.seats.clear()


TABLES = [
    {"name": "name", "type": "str", "records": None},
    {"name": "seats", "type": "Table[tuple[str, int], {holder: str}]", "records": 1202},
]


@asynccontextmanager
async def running(data: Path) -> AsyncIterator[str]:
    """Yield the address of a node with records in its snapshot and in its log."""
    address, config = free_address(), Config(tick_interval=0.01, snapshot_keep_entries=0)
    async with Node(Theatre, address=address, cluster=address, data_dir=data, config=config) as n:
        await n.call(Theatre.book, "x", 1, "eve")
        await n.raft.admin.make_snapshot()
        await n.call(Theatre.close)
        await n.call(Theatre.book, "a", 3, "ann")
        await n.call(Theatre.book, "b", 1200, "bob")
        await n.call(Theatre.cancel, "a", 1)
        yield address


def lines(text: str) -> list[object]:
    return [json.loads(line) for line in text.splitlines()]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    async def record() -> None:
        async with running(path):
            pass

    path = tmp_path_factory.mktemp("theatre")
    asyncio.run(record())
    return path


Describe = Callable[..., str]


@pytest.fixture
def describe(data: Path, capsys: pytest.CaptureFixture[str]) -> Describe:
    def run(what: str, *options: str, code: int = 0, path: Path = data) -> str:
        actual = main(["describe", what, str(path), *options])
        out, err = capsys.readouterr()
        assert actual == code, out + err
        return out + err

    return run


@pytest.mark.slow
@pytest.mark.real
async def test_a_cluster_and_its_backup(tmp_path: Path, cli: CliProcess) -> None:
    async with running(tmp_path / "data") as address:
        await cli.run_json("backup", address, tmp_path / "backup")
        for source in (address, tmp_path / "backup"):
            assert lines((await cli.run("describe", "tables", source, "--json"))[1]) == TABLES
            options = ("--table=seats", "--limit=0", "--from=b", "--reverse", "--json")
            _, out, _ = await cli.run("describe", "records", source, *options)
            assert lines(out) == [
                {"key": ["b", number], "value": {"holder": "bob"}} for number in range(1199, -1, -1)
            ]


@pytest.mark.real
def test_the_records_of_a_directory(describe: Describe) -> None:
    assert lines(describe("tables", "--json")) == TABLES
    assert "1202" in describe("tables")
    seats = '["a", 0] = {"holder": "ann"}\n["a", 2] = {"holder": "ann"}\n'
    assert describe("records", "--table=seats", "--to=a") == seats
    assert describe("records", "--table=seats", "--limit=2").startswith(f"{seats}warning: there")
    assert len(describe("records", "--table=seats", "--limit=0").splitlines()) == 1202
    one = describe("records", "--table=seats", "--from=b", "--from=7", "--to=b", "--to=7")
    assert one == '["b", 7] = {"holder": "bob"}\n'
    assert describe("records", "--table=name") == '"\\u001b[2J"\n'


@pytest.mark.real
def test_the_log_shows_transactions_and_an_earlier_state(describe: Describe) -> None:
    entries = {json.loads(e).get("entry", ""): e for e in describe("logs", "--json").splitlines()}
    texts = {text.split(" ", 2)[-1]: entry for text, entry in entries.items()}
    assert {"close: del seats[:]", 'cancel: del seats["a", 1]'} <= texts.keys()
    assert 'book: seats["a", 0] = {' in describe("logs")
    before = json.loads(texts["close: del seats[:]"])["index"] - 1
    assert "eve" in describe("records", "--table=seats", f"--until={before}")


@pytest.mark.real
def test_mistakes(describe: Describe, tmp_path: Path) -> None:
    assert "use name, seats" in describe("records", "--table=seat", code=2)
    assert "is not a tuple" in describe("records", "--table=seats", "--to=a", "--to=b", code=2)
    assert "has no keys" in describe("records", "--table=name", "--to=a", code=2)
    assert "are available" in describe("tables", "--until=1", code=2)
    create_sample_log(tmp_path)
    assert "State class" in describe("tables", path=tmp_path, code=2)


def test_a_page_has_a_limited_size_and_no_sessions() -> None:
    records = MemoryRecords()
    records.write(
        Changes({SESSIONS + b"\0": b"", **{b"t\0%d" % i: bytes(1 << 18) for i in (1, 2)}})
    )

    def read(request: PageRequest) -> RecordPage:
        return RecordPage.decode(answer_page_query(records.reader(), request.encode()))

    assert read(PageRequest("t")) == RecordPage(None, [(b"1", bytes(1 << 18))], has_more=True)
    assert read(PageRequest(high=b"\xff" * 600)).records == []
    for invalid in (PageRequest("\0s"), PageRequest("t", limit=1001)):
        with pytest.raises(QueryFailed):
            read(invalid)
    with pytest.raises(QueryFailed):
        answer_page_query(records.reader(), PAGE_PREFIX + msgpack.encode([1]))


@pytest.mark.real
def test_a_table_that_is_being_moved_is_not_shown(
    describe: Describe, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = Shape.decode
    monkeypatch.setattr(
        Shape, "decode", lambda data: structs.replace(decode(data), moves={"seats": b"\0"})
    )
    assert "not in place yet" in describe("records", "--table=seats", code=1)
    assert "not in place yet" in describe("tables", code=1)
