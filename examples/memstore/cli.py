"""`raftify-cli` with decoders for memstore's log entries and state machine."""

from __future__ import annotations

import sys

from raftify.cli.main import main

from .store import HashStore

if __name__ == "__main__":
    sys.exit(main(machine=HashStore, prog="memstore-cli"))
