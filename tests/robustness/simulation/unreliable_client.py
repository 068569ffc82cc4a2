"""A client that loses some connections. Such an attempt can arrive after its repetition."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

from raftify import OutcomeUnknown, RaftifyError, RaftServiceClient
from raftify.testing.simulation import SimulatedCluster
from raftify.transport.run import Run

#: Seconds until an attempt arrives whose connection has broken.
_ATTEMPT_DELAYS = (0, 0, 0, 0.01, 0.3, 3)
#: Seconds until the caller notices the broken connection.
_ERROR_DELAYS = (0, 0, 0.2)


class BrokenConnections:
    """Creates clients for which each attempt of a proposal breaks with `probability`."""

    def __init__(self, random: Random, probability: float) -> None:
        self._random = random
        self._probability = probability
        self._late_attempts: list[asyncio.Task[None]] = []

    def client(self, cluster: SimulatedCluster[Any], name: str) -> RaftServiceClient:
        with patch.object(cluster, "_connect", partial(self._connect, cluster._connect)):
            return cluster.client(name=name)

    async def wait(self) -> None:
        """Wait until the attempts with a broken connection have ended."""
        await asyncio.gather(*self._late_attempts)

    def _connect(self, connect: Callable[..., Any], *args: Any, **target: Any) -> Any:
        remote = connect(*args, **target)
        remote.submit = partial(self._submit, remote.submit)
        return remote

    def _submit(self, submit: Callable[[Run], None], run: Run) -> None:
        random = self._random
        if random.random() >= self._probability:
            submit(run)
        elif run.drop_cancelled():
            lost = Run(run.data[:], run.deadline, run.tag, lambda _outcomes: None)
            lost.is_bound = run.is_bound  # otherwise the stream lets it pass a dropped run
            sending = _send_later(random.choice(_ATTEMPT_DELAYS), submit, lost)
            self._late_attempts.append(asyncio.create_task(sending))
            run.get_loop().call_later(random.choice(_ERROR_DELAYS), _break, run)


async def _send_later(delay: float, submit: Callable[[Run], None], run: Run) -> None:
    await asyncio.sleep(delay)
    run.deadline += delay
    with suppress(RaftifyError):
        submit(run)
        await run


def _break(attempt: asyncio.Future[bytes]) -> None:
    if not attempt.done():
        attempt.set_exception(OutcomeUnknown("the connection broke"))
