"""The runbooks for upgrades, with the answers of `status --wait` to an installer."""

from __future__ import annotations

import argparse
import asyncio
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from addons.objects.tests.support.states import Members, replicated
from addons.objects.tests.upgrades.rollouts import V1, V3, Store, has_no_rest, install, leader_in
from raftify.cli import status as command
from raftify.cli.format import Decoders
from raftify.monitoring.cluster_status import ClusterStatus, Observations
from raftify_objects.cli.status.cluster import ObjectsStatus
from raftify_objects.errors import UpgradeRefused
from raftify_objects.upgrades.passes import StepLimits

pytestmark = pytest.mark.slow

#: A member reports a problem for up to a second after its end. This is virtual time.
_CHECK_SECONDS = 1.2


def status_of(members: Members) -> ClusterStatus:
    now = asyncio.get_running_loop().time()
    reports = [node.runtime.report() for node in members.callers]
    observations = Observations([report.address for report in reports])
    for report in reports:
        observations.record(report.address, report, now)
    return ObjectsStatus.of(observations.status(now), observations)


async def wait_through(*series: ClusterStatus) -> ClusterStatus:
    """Return the status at which `--wait` ends."""
    poller = Mock(status=AsyncMock(side_effect=series))
    poller.observations.is_refused.return_value = False
    arguments = argparse.Namespace(
        wait=600, addresses=[], timeout=1, voters=None, watch=False, raw=True
    )
    with patch.object(command, "open_poller", return_value=nullcontext(poller)):
        return await command._observe(arguments)


def exit_code(last: ClusterStatus, wait: float) -> int:
    with patch.object(command, "_observe", Mock()), patch("asyncio.run", return_value=last):
        return command._status(argparse.Namespace(wait=wait), Decoders(None, None))


async def return_to_previous_release(members: Members) -> ClusterStatus:
    """Restart one follower with it, and check that this is enough for the commands."""
    _, follower, _ = await members.roles()
    await members.restart(follower, V1)
    await members.call(follower, Store.note, 1)
    assert await has_no_rest(members)
    await asyncio.sleep(_CHECK_SECONDS)
    return status_of(members)


@replicated(V1, invariants=False)
async def test_commands_wait(members: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify_objects.upgrades.steps.LIMITS", StepLimits(records=1))
    await members.call(await members.cluster.leader(), V1.fill)
    await install(members, V3, 0.05)
    await leader_in(members, "is_staging")
    await members.cluster.until(lambda: status_of(members).healthy)
    running = status_of(members)
    assert any("commands wait for" in problem.text for problem in running.problems)
    assert (exit_code(running, wait=0), exit_code(running, wait=1)) == (0, 1)
    unreported = replace(running, problems=[])
    ended = await return_to_previous_release(members)
    assert await wait_through(unreported, running, ended) is ended
    assert exit_code(ended, wait=1) == 0


@replicated(V1, invariants=False)
async def test_refused_release(members: Members) -> None:
    await members.call(await members.cluster.leader(), V1.fill, "x")
    await install(members, V3)
    with pytest.raises(UpgradeRefused):
        await members.call(await members.cluster.leader(), Store.note, 1)
    await asyncio.sleep(_CHECK_SECONDS)
    refused = status_of(members)
    assert "has failed at the key 'x'" in refused.problems[0].text
    ended = await return_to_previous_release(members)
    assert await wait_through(refused, ended) is refused
    assert (exit_code(refused, wait=1), exit_code(ended, wait=1)) == (1, 0)
