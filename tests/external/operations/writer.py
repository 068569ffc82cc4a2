"""Writes to a `KeySet` until its input is closed. Then it checks all keys in `acknowledged`."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from select import select
from uuid import uuid4

from raftify import Config, TlsConfig, blocking
from raftify.errors import RaftifyError


def main(access: str, *addresses: str) -> None:
    """`access` is the directory of a certificate, or the file of the secret."""
    path = Path(access)
    config = (
        Config(tls=TlsConfig(directory=path)) if path.is_dir() else Config(secret=path.read_text())
    )
    path = Path("acknowledged")
    with blocking.create_client(addresses, config=config) as client, path.open("a") as file:
        while not select([sys.stdin], [], [], 0.05)[0]:
            key = uuid4().hex
            with suppress(RaftifyError):
                client.propose(key.encode())
                print(key, file=file, flush=True)
        lost = set(path.read_text().split()) - set(client.query(b"").decode().split())
        assert not lost, f"{len(lost)} acknowledged writes are lost"


if __name__ == "__main__":
    main(*sys.argv[1:])
