"""`raftify-cli work`: runs jobs in child processes until SIGTERM or SIGINT.

Each signal cancels the worker once. So the first one begins the time of `--grace`, and the second
one ends it. If no child can start, the worker stops in the same way, but with the exit code 1.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import logging
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

from raftify.cli.options import client_config
from raftify.concurrency.event_loop import new_event_loop
from raftify.concurrency.lifespan import handle_signal
from raftify.errors import CodeUnavailable, ConfigError
from raftify.objects.api.client import Client
from raftify.objects.api.worker import EffectWorker, WorkerLink, checked_effects
from raftify.objects.server.children import Children
from raftify.objects.server.code import ClassCode
from raftify.objects.state.jobs.effects import EFFECTS, EffectFunction
from raftify.raft.wire.problem import Problem


def run_worker(
    state: Any, named: Sequence[object], setup: Any, arguments: argparse.Namespace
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
        runner.run(_work(client, effects, setup, arguments))


async def _work(
    client: Client[Any],
    effects: list[EffectFunction[..., Any, Any]],
    setup: Any,
    arguments: argparse.Namespace,
) -> None:
    logger = logging.getLogger("raftify")
    task = asyncio.current_task()
    assert task is not None

    def stop() -> None:
        if not task.cancelling():
            logger.info("the worker stops; its jobs have %g s to end", arguments.grace)
        task.cancel()

    def stop_for(problem: Problem) -> None:
        if problem.text and not task.cancelling():
            problems.append(problem.text)
            stop()

    problems: list[str] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        handle_signal(number, stop)
    async with client, AsyncExitStack() as stack:
        children = None
        if sys.platform != "win32":
            modules = [each._function.__module__ for each in effects]
            children = Children(ClassCode(client._definition, setup, modules), None, stop_for)
            stack.push_async_callback(children.close)
            await children.start()
        logger.info("the worker connects to %s", ", ".join(arguments.addresses))
        caller = client.with_options(timeout=arguments.timeout)
        link = WorkerLink(caller._request, caller._stream, caller._has_ended, caller._seconds)
        times = arguments.ttl, arguments.grace
        with suppress(asyncio.CancelledError):
            await EffectWorker(client._definition, link, effects, *times, children).run()
    if problems:
        raise CodeUnavailable(problems[0])
