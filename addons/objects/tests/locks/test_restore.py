"""The fencing tokens of a cluster that is restored from a backup."""

from __future__ import annotations

import pytest

from raftify_objects import Client, Locks, Node, Table, command, query
from raftify_objects.errors import ChangesLost
from tests.cluster.test_restore import Machines
from tests.cluster.test_restore import machines as machines  # noqa: PLC0414 - a fixture

pytestmark = [pytest.mark.real, pytest.mark.slow]


class Numbers(Locks):
    values: Table[str, int]

    @command
    def put(self, name: str, value: int) -> None:
        self.values[name] = value

    @query
    def get(self, name: str) -> int | None:
        return self.values.get(name)


async def test_fencing_tokens_exceed_those_of_lost_clusters(machines: Machines) -> None:
    """One client runs all the time. The second restore uses an older backup than the first."""
    address = machines.addresses[0]
    files = [machines.path / "older", machines.path / "newer"]
    tokens = []
    async with Client(Numbers, cluster=address) as client:
        for count in range(3):
            if count:
                machines.file = files.pop()
                await machines.restore(str(count), address)
            data = machines.path / str(count)
            async with Node(Numbers, address=address, cluster=address, data_dir=data) as node:
                await node.raft.ready(timeout=60)
                for file in files if count == 0 else ():
                    await client.call(Numbers.put, file.name, 1)
                    await machines.run("backup", address, file)
                assert await client.read(Numbers.get, "newer") == (1 if count < 2 else None)
                async with client.lock("report") as lease:
                    tokens.append(lease.token)
                if count:
                    # The lost cluster could have given out many further tokens.
                    assert tokens[-2] + 1000 < tokens[-1]
                    with pytest.raises(ChangesLost):
                        await anext(await client.watch(after=tokens[-2]))
