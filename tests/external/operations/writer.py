"""Writes until its input is closed. Then it checks all keys in the file `acknowledged`."""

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
    with blocking.connect(addresses, config=config) as cluster, path.open("a") as file:
        keys = cluster.map("keys", str)
        while not select([sys.stdin], [], [], 0.05)[0]:
            key = uuid4().hex
            with suppress(RaftifyError):
                keys.set(key, key)
                print(key, file=file, flush=True)
        lost = set(path.read_text().split()) - {item.value for item in keys.items()}
        assert not lost, f"{len(lost)} acknowledged writes are lost"


if __name__ == "__main__":
    main(*sys.argv[1:])
