"""The programs in README.md work as described."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.docs.pages.blocks import blocks_of
from tests.docs.pages.reader import Reader, with_free_ports
from tests.support.pages import SNIPPET
from tests.support.ports import free_address
from tests.support.programs import output_of

README = (TOP / "README.md").read_text(encoding="utf-8")
MACHINE, _SEATS, SQLITE, SQLALCHEMY, SERVE = SNIPPET.findall(README)
CLASSES = MACHINE.partition("async def main")[0]


def test_the_state_machine_is_the_example() -> None:
    """tests/examples/test_three_nodes.py runs it."""
    assert (TOP / "examples/memstore/three_nodes.py").read_text(encoding="utf-8") == MACHINE


@pytest.mark.real
@pytest.mark.parametrize("machine", ["HashStore()", 'SqlStore("~/store/state.sqlite")'])
def test_raft_open_serves_each_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    use = f"""
        async def use(me):
            serving = asyncio.create_task(serve(me, [me]))
            async with create_client(me, timeout=60) as client:
                await client.propose(SetCommand("fruit", "pear"))
                print(await client.query(GetQuery("fruit")))
            serving.cancel()

        asyncio.run(use("{free_address()}"))
    """
    additions = SQLITE + SERVE.replace("HashStore()", machine)
    assert output_of(tmp_path, CLASSES, additions, use) == ["pear"]
    assert (tmp_path / "store").is_dir()


@pytest.mark.real
@pytest.mark.slow
async def test_the_program_with_a_timer_has_the_shown_output(tmp_path: Path) -> None:
    (seats,) = [block for block in blocks_of(with_free_ports(README)) if block.output]
    async with Reader(tmp_path) as reader:
        await reader.use(TOP / "README.md", seats)


@pytest.mark.real
@pytest.mark.slow
def test_sqlalchemy_rejects_a_duplicate_model(tmp_path: Path) -> None:
    use = f"""
        from raftify import RejectEntry

        async def use(me):
            users = Users("data/state.sqlite")
            async with Raft.open(users, address=me, cluster=me, data_dir="data") as raft:
                for name in ("ann", "ann", "bob"):
                    try:
                        await raft.propose(AddUser(name=name), timeout=60)
                        print("added")
                    except RejectEntry:
                        print("rejected")

        asyncio.run(use("{free_address()}"))
    """
    assert output_of(tmp_path, CLASSES, SQLALCHEMY, use) == ["added", "rejected", "added"]
