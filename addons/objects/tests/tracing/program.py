"""Calls `Store` in a trace. The arguments are the mode, an address, a directory and a URL."""

from __future__ import annotations

import sys
import time
from contextlib import suppress

from opentelemetry import trace

from addons.objects.tests.tracing.store import Store
from addons.objects.tests.tracing.telemetry import instrument_http, set_provider
from raftify import Config
from raftify_objects import CommandFailed, blocking


def main(mode: str, address: str, directory: str, url: str) -> None:
    set_provider()
    instrument_http()
    config = Config(tick_interval=0.01, proposal_timeout=40)
    caller: blocking.Client[Store] | blocking.Node[Store]
    if mode == "client":
        caller = blocking.Client(Store, cluster=address, config=config)
    else:
        caller = blocking.Node(
            Store, address=address, cluster=address, data_dir=directory, config=config
        )
    with caller, trace.get_tracer("web").start_as_current_span("request"):
        # This comes first, because a killed child loses its unsent spans.
        with suppress(CommandFailed):
            caller.call(Store.hang)
        caller.call(Store.buy, url)
        while caller.read(Store.count) < 3:
            time.sleep(0.05)
        with suppress(CommandFailed):
            caller.call(Store.broken)


if __name__ == "__main__":
    main(*sys.argv[1:])
