"""The programs in README.md work as described."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.support.ports import free_address
from tests.support.programs import output_of

README = (TOP / "README.md").read_text(encoding="utf-8")
MACHINE, *ADDITIONS = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)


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
    classes = MACHINE.partition("async def main")[0]
    additions = "".join(ADDITIONS).replace("HashStore()", machine)
    assert output_of(tmp_path, classes, additions, use) == ["pear"]
    assert (tmp_path / "store").is_dir()
