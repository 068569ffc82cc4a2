"""Set or read a key from another process, without HTTP."""

from __future__ import annotations

import argparse
import asyncio
import json

from raftify import Config, RaftServiceClient, create_client

from .store import GetQuery, SetCommand


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address", help="the Raft addresses of one or more members, with commas")
    parser.add_argument("key")
    parser.add_argument("value", nargs="?", help="the new value; omit it to read the key")
    options = parser.parse_args()

    # The client finds the leader itself.
    client: RaftServiceClient = create_client(options.address, config=Config.load())
    async with client:
        if options.value is not None:
            await client.propose(SetCommand(options.key, options.value))
        value = await client.query(GetQuery(options.key))
    print(json.dumps(value))


if __name__ == "__main__":
    asyncio.run(main())
