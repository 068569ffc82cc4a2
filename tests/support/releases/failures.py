"""Steps for the tests of failed entries on a `Site`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from tests.support.inspection import inside
from tests.support.releases.ledger import Book
from tests.support.releases.site import STYLES, Node, Site

styles = pytest.mark.parametrize("style", [*STYLES, "atomic"])
stored_styles = pytest.mark.parametrize("style", ["sqlite", "atomic"])
BAD = Book("bad", 5)


def never(_key: str) -> bool:
    return False


async def begin(site: Site, size: int = 3, **options: Any) -> list[Node]:
    """Return the members of an idle cluster with one row. The first one leads."""
    nodes = await site.begin(size, **options)
    await site.end_writes()
    await site.cluster.converge()
    return nodes


async def fail(site: Site, caller: Any = None) -> None:
    """Make a call for which `apply` raises, and assert that it gets ApplyFailed."""
    assert await site.write(amount=5, prefix="bad", caller=caller), site.last_error
    assert [*site.results.values()][-1] is None


def failed_index(node: Node) -> int:
    return min(inside(node).state.condition.approvals.failures, default=0)


async def apply_a_bad_call(site: Site) -> None:
    """Make a call that only some members can apply, and assert that it has a result."""
    async with site.cluster.client(timeout=60) as client:
        assert await site.write(Book, amount=5, prefix="bad", caller=client)
    assert [*site.results.values()][-1] is not None


async def paused_leader(site: Site) -> Node:
    def find() -> list[Node]:
        leaders = (node for node in site.cluster.running() if node.leads)
        return [node for node in leaders if "may have applied it" in inside(node).pause]

    with suppress(TimeoutError):
        await site.cluster.until(lambda: bool(find()))
    assert find(), "no leader has paused"
    return find()[0]


def isolate_at_a_failure(site: Site, node: Node) -> None:
    """Cut `node` off when its `apply` raises, so that no member receives its rejection."""
    fails = node.machine.fails

    def isolate_and_fail(key: str) -> bool:
        if is_failing := fails(key):
            site.cluster.network.isolate(node.name)
            node.machine.fails = fails
        return is_failing

    node.machine.fails = isolate_and_fail


async def crash_all_at_a_failure(site: Site, *, power_lost: bool = True) -> int:
    """Return the index of an entry after whose failure all members have crashed."""
    leader = await site.cluster.leader()
    isolate_at_a_failure(site, leader)
    writing = asyncio.create_task(site.write(amount=5, prefix="bad"))
    await site.cluster.until(lambda: any(map(failed_index, site.nodes)))
    index = max(map(failed_index, site.nodes))
    for node in site.nodes:
        node.crash(power_lost=power_lost)
    await asyncio.sleep(10)
    for node in site.nodes:
        site.start(node)
    # The former leader returns last, because its log can have the rejection.
    await site.cluster.until(lambda: any(node.leads for node in site.nodes))
    await asyncio.sleep(1)
    site.cluster.heal()
    await writing
    return index
