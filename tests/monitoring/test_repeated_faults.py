"""A warning that describes the last of several faults has the time of that fault."""

from __future__ import annotations

import asyncio

import pytest

from raftify.node.shared.condition import CallRecords
from raftify.wire.report import ProblemKind
from tests.support.inspection import inside
from tests.support.releases.failures import begin, fail
from tests.support.releases.site import Node, Site, at_site

pytestmark = pytest.mark.slow


def ages(node: Node, kind: ProblemKind) -> list[float | None]:
    return [problem.seconds for problem in node.raft.metrics().problems if problem.kind is kind]


@at_site()
async def test_the_warning_has_the_time_of_the_last_failed_entry(site: Site) -> None:
    (node,) = await begin(site, 1)
    for seconds in (180, 5):
        await fail(site)
        await asyncio.sleep(seconds)
        assert ages(node, ProblemKind.FAILED_ENTRY) == [pytest.approx(seconds, abs=1)]


@at_site()
async def test_the_warning_has_the_time_of_the_last_failed_method(site: Site) -> None:
    (node,) = await begin(site, 1)
    for seconds in (40, 5):
        inside(node).part(CallRecords).record_failure("query", KeyError())
        await asyncio.sleep(seconds)
        assert ages(node, ProblemKind.METHOD) == [pytest.approx(seconds, abs=1.5)]
