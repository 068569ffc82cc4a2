"""The programs in README.md work as described."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.support.pages import SNIPPET
from tests.support.ports import free_address
from tests.support.programs import output_of

README = (TOP / "README.md").read_text(encoding="utf-8")
FIRST, SHORTER = SNIPPET.findall(README)


def test_the_first_program_is_the_example() -> None:
    """tests/examples/test_three_nodes.py runs it."""
    assert (TOP / "examples/memstore/three_nodes.py").read_text(encoding="utf-8") == FIRST


def test_the_first_program_has_the_five_methods_and_the_join() -> None:
    methods = [f"def {name}(" for name in ("apply", "snapshot", "restore", "encode", "decode")]
    calls = ["Raft.bootstrap(", "Raft.request_id(", ".join_cluster(", "raft.propose("]
    for text in ("(AbstractStateMachine)", "client.propose(", *methods, *calls):
        assert text in FIRST


@pytest.mark.real
def test_the_shorter_form_serves_a_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    use = f"""
        async def use(me):
            serving = asyncio.create_task(serve(me, [me]))
            async with create_client(me, timeout=60) as client:
                await client.propose(SetCommand("fruit", "pear"))
                print(await client.propose(SetCommand("fruit", "plum")))
            serving.cancel()

        asyncio.run(use("{free_address()}"))
    """
    assert output_of(tmp_path, FIRST.partition("async def main")[0], SHORTER, use) == ["pear"]
    assert (tmp_path / "store").is_dir()
