"""The leader checks a large typed proposal beside its event loop, and keeps the order."""

import asyncio
import threading
from dataclasses import dataclass, field

import pytest

from raftify import AbstractLogEntry, DataclassStateMachine, Raft
from raftify.errors import Overloaded, RaftifyError, UnsupportedCommand
from raftify.node.status.report import last_entries
from tests.support.inspection import inside
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.real]

LARGE = 600_000


class Gate:
    """Holds the decoding of a large entry until the test opens it."""

    def __init__(self):
        self.reached = threading.Event()
        self.open = threading.Event()


gate = Gate()


@dataclass
class Note(AbstractLogEntry[None]):
    name: str
    text: str

    def __post_init__(self):
        if len(self.text) == LARGE:
            gate.reached.set()
            assert gate.open.wait(5), "the check has blocked the event loop"
        if self.name == "invalid":
            raise ValueError("no such name")


@dataclass
class Notes(DataclassStateMachine):
    entry_type = Note
    names: list[str] = field(default_factory=list)

    async def apply(self, entry):
        self.names.append(entry.name)

    def query(self, data):
        gate.reached.set()
        assert gate.open.wait(20)
        return b""


def foreign(name, size=1):
    return b'{"Note": {"name": "%b", "text": "%b"}}' % (name.encode(), b"x" * size)


@pytest.fixture
async def raft(tmp_path):
    gate.reached.clear()
    gate.open.clear()
    address = f"127.0.0.1:{free_port()}"
    async with Raft.open(Notes(), address=address, cluster=[address], data_dir=tmp_path) as node:
        await node.ready(timeout=20)
        yield node
        gate.open.set()


async def test_the_event_loop_runs_during_the_check_and_later_proposals_wait(raft):
    entries = [foreign("a"), foreign("b", LARGE), foreign("invalid", LARGE), foreign("c")]
    calls = [asyncio.create_task(raft.propose(entry)) for entry in entries]
    assert await asyncio.to_thread(gate.reached.wait, 20)
    await calls[0]
    assert await raft.read(lambda notes: notes.names) == ["a"]
    gate.open.set()
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert [isinstance(each, RaftifyError) for each in outcomes] == [False, False, True, False]
    assert isinstance(outcomes[2], UnsupportedCommand)
    assert await raft.read(lambda notes: notes.names) == ["a", "b", "c"]


async def test_the_check_of_an_expired_proposal_counts_for_no_other_one(raft):
    with pytest.raises(Overloaded):
        await raft.propose(foreign("late", LARGE), timeout=0.2)
    await raft.propose(foreign("small"))
    following = asyncio.create_task(raft.propose(foreign("next", LARGE)))
    gate.open.set()
    await following
    assert await raft.read(lambda notes: notes.names) == ["small", "next"]


async def test_a_stuck_query_keeps_no_large_proposal_out_of_the_log(raft):
    """The leader gives up its role only if committed entries wait for its state machine."""
    query = asyncio.create_task(raft.query(b""))
    assert await asyncio.to_thread(gate.reached.wait, 20)
    write = asyncio.create_task(raft.propose(foreign("large", LARGE + 1)))
    await raft.wait(10).until(
        lambda _: any(e.size > LARGE for e in last_entries(inside(raft).storage))
    )
    gate.open.set()
    await asyncio.gather(query, write)
