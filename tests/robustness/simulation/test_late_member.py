"""A schedule that the fault runs rarely reach: a rejection arrives long after its entry."""

import asyncio

import pytest

from raftify.testing.simulation.network import LinkConditions
from tests.support.releases.failures import BAD, begin
from tests.support.releases.ledger import Book
from tests.support.releases.site import at_site

pytestmark = pytest.mark.slow


@at_site()
async def test_a_late_member_on_a_slow_link_never_applies_a_rejected_entry(site):
    leader, _, down = await begin(site)
    down.crash()
    await asyncio.sleep(2)
    leader.apply_latency = 0.2  # all entries are in the log before the rejection
    entries = [BAD, *(Book(str(number) * 400_000, 5) for number in range(5))]
    await asyncio.gather(*map(leader.raft.propose, entries), return_exceptions=True)
    site.cluster.network.set_link(leader.name, down.name, LinkConditions(bytes_per_second=5e6))
    keys = []
    site.start(down, fails=keys.append)
    await site.cluster.converge()
    assert len(keys) == 6
    assert "bad" not in keys
