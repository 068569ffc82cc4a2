"""Run one node with release 1, and then with release 2. The optional argument is its address."""

import asyncio
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from examples.alembic_rollout.release1 import AddUser, Users
from examples.alembic_rollout.release2 import Release2
from raftify import Raft, create_client


async def main(data: Path, me: str = "127.0.0.1:7171") -> None:
    file = data / "state.sqlite"
    async with Raft.open(Users(file), address=me, cluster=me, data_dir=data) as old:
        await old.propose(AddUser("ann"))
        print("release 1:", await old.read(Users.names))

    async with Raft.open(Release2(file), address=me, cluster=me, data_dir=data) as new:
        async with create_client(me) as worker:
            await worker.wait_for_version(2)
            await worker.propose(AddUser("bob"))
        select = "SELECT name, email FROM users ORDER BY id"
        print("release 2:", await new.read(lambda users: users.db.execute(select).fetchall()))


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(Path(folder), *sys.argv[1:]))
