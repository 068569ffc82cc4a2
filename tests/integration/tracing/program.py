"""Calls `Store` in a trace. The arguments are the mode, an address, a directory and a URL."""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress

from opentelemetry import trace

from raftify import CommandFailed, Config, blocking
from tests.integration.tracing.store import Store


def instrument() -> None:
    from tests.integration.tracing.telemetry import instrument_http  # noqa: PLC0415

    instrument_http()


def main(mode: str, address: str, directory: str, url: str) -> None:
    from tests.integration.tracing.telemetry import set_provider  # noqa: PLC0415

    if not os.environ.get("PROVIDER_AT_IMPORT"):
        set_provider()
    instrument()
    config = Config(tick_interval=0.01, proposal_timeout=40)
    caller: blocking.Client[Store] | blocking.Node[Store]
    if mode == "client":
        caller = blocking.Client(Store, cluster=address, config=config)
    else:
        caller = blocking.Node(
            Store, address=address, cluster=address, data_dir=directory, config=config,
            _served=mode == "children", child_setup=instrument,
        )  # fmt: skip
    with caller, trace.get_tracer("web").start_as_current_span("request"):
        caller.call(Store.buy, url)
        while caller.read(Store.count) < 3:
            time.sleep(0.05)
        for method in (Store.broken, Store.hang):
            with suppress(CommandFailed):
                caller.call(method)


if __name__ == "__main__":
    main(*sys.argv[1:])
