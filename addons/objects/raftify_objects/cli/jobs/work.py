"""`raftify-cli work`: runs jobs in child processes until SIGTERM or SIGINT.

Each signal cancels the worker once. So the first one begins the time of `--grace`, and the second
one ends it. If no child can start, the worker stops in the same way, but with the exit code 1.
On Windows, the jobs run in this process, as with `Client.work`.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import logging
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from raftify.cli.options import client_config
from raftify.concurrency.event_loop import new_event_loop
from raftify.concurrency.lifespan import handle_signal
from raftify.concurrency.subprocesses import Startup
from raftify.concurrency.tasks import run_shielded
from raftify.errors import CodeUnavailable, ConfigError
from raftify_objects.api.client import Client
from raftify_objects.api.worker import EffectWorker, WorkerLink, checked_effects
from raftify_objects.server.children import Children
from raftify_objects.server.code import ClassCode
from raftify_objects.server.effects import WorkerEffects
from raftify_objects.state.jobs.effects import EFFECTS, EffectFunction


def run_worker(
    state: Any,
    named: Sequence[object],
    setup: Callable[[], object] | None,
    startup: Startup,
    arguments: argparse.Namespace,
) -> None:
    """Run the jobs of the `named` effects, or without any of all effects for workers."""
    config = client_config(arguments)
    if arguments.cluster_id:
        config = replace(config, cluster_id=arguments.cluster_id)
    client = Client(state, cluster=arguments.addresses, config=config)
    effects = checked_effects(named or [each for each in EFFECTS.values() if each._limits.workers])
    if not effects:
        raise ConfigError(
            f"the module of {arguments.state} imports no effect with `workers=True`: mark one with "
            "@effect(workers=True)"
        )
    # SIGUSR1 writes the stacks of all threads to standard error, as for `serve`.
    if sys.platform != "win32":
        faulthandler.register(signal.SIGUSR1, file=2)
    # The signal handlers cancel the main task, so a cancellation is a normal stop.
    with suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(_work(client, effects, setup, startup, arguments))


async def _work(
    client: Client[Any],
    effects: list[EffectFunction[..., Any, Any]],
    setup: Callable[[], object] | None,
    startup: Startup,
    arguments: argparse.Namespace,
) -> None:
    logger = logging.getLogger("raftify")
    task = asyncio.current_task()
    assert task is not None

    def stop() -> None:
        if not task.cancelling():
            logger.info("the worker stops; its jobs have %g s to end", arguments.grace)
        task.cancel()

    for number in (signal.SIGINT, signal.SIGTERM):
        handle_signal(number, stop)
    async with client:
        logger.info("the worker connects to %s", ", ".join(arguments.addresses))
        caller = client.with_options(timeout=arguments.timeout)
        if sys.platform == "win32":  # the children need the signals and the limits of POSIX
            await caller.work(*effects, ttl=arguments.ttl, grace=arguments.grace)
        else:
            code = ClassCode(client._definition, setup, startup)
            await _work_in_children(code, caller._worker_link(), effects, arguments)


async def _work_in_children(
    code: ClassCode,
    link: WorkerLink,
    effects: list[EffectFunction[..., Any, Any]],
    arguments: argparse.Namespace,
) -> None:
    # A worker has no status for problems. It raises when it needs a child that cannot start.
    children = Children(code, None, lambda _: None)
    runner = partial(WorkerEffects, children)
    worker = EffectWorker(code.definition, link, effects, arguments.ttl, arguments.grace, runner)
    try:
        try:
            await children.start()
        except (ConfigError, OSError) as error:
            # The import has worked in this process, so a restart can help.
            raise CodeUnavailable(str(error)) from error
        await worker.run()
    finally:
        await run_shielded(children.close())
