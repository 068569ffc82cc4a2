"""The gray failures: a member or a link is slow or partly broken.

Real processes and the simulation use the same list.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, Protocol

from raftify import RaftServiceClient
from raftify.testing.simulation import LinkConditions
from raftify.wire.report import Problem

OPERATOR = "operator"
HEALTHY, CUT = LinkConditions(delay=0), LinkConditions(loss=1)


class Testbed(Protocol):
    """Three members, a client and the machine of an operator. Arguments are names of machines."""

    #: By the names of the members.
    addresses: dict[str, str]

    def client(self, *addresses: str) -> RaftServiceClient: ...
    async def status(self) -> list[Problem]: ...
    async def kill(self, name: str) -> None: ...
    async def set_link(self, source: str, target: str, conditions: LinkConditions) -> None: ...
    async def set_frozen(self, name: str, *, is_frozen: bool) -> None: ...
    async def block_apply(self, name: str) -> None: ...
    async def move_wall_clock(self, name: str, seconds: float) -> None: ...

    async def slow_disk(self, name: str, seconds: float | None) -> None:
        """Add this time to each write of the log. With None, no write ends."""

    async def block_loop(self, name: str, seconds: float) -> None:
        """Block each iteration of the event loop for this time."""


class Fault(NamedTuple):
    """A fault of one member.

    Attributes:
        inject: begins the fault, or maintains it until it is cancelled.
        message: a pattern for the kind of fault in a line of `status`.
        moves_leader: another member must lead afterwards. Otherwise the leader must stay.
    """

    name: str
    inject: Callable[[Testbed, str], Awaitable[None]]
    message: str
    on_leader: bool = True
    moves_leader: bool = True

    def __str__(self) -> str:
        return f"{'leader' if self.on_leader else 'follower'}: {self.name}"


async def links(
    bed: Testbed, name: str, conditions: LinkConditions, *, out: bool = True, into: bool = True
) -> None:
    """Change the links to the other members. The client and the operator still reach all."""
    for other in sorted(bed.addresses.keys() - {name}):
        if out:
            await bed.set_link(name, other, conditions)
        if into:
            await bed.set_link(other, name, conditions)


async def flap(bed: Testbed, name: str) -> None:
    while True:
        for conditions in CUT, HEALTHY:
            await links(bed, name, conditions)
            await asyncio.sleep(2)


async def starve(bed: Testbed, name: str) -> None:
    while True:
        for is_frozen, seconds in (True, 0.19), (False, 0.02):
            await bed.set_frozen(name, is_frozen=is_frozen)
            await asyncio.sleep(seconds)


def _links(conditions: LinkConditions) -> Callable[[Testbed, str], Awaitable[None]]:
    return partial(links, conditions=conditions)


_DISK = "slow disk|check the disk"
_NO_CONTACT = "has no contact with"
_LOSS = f"loses messages|is cut|{_NO_CONTACT}"
RANDOM_LOSS = Fault("30 % loss", _links(LinkConditions(loss=0.3)), _LOSS)
_OF_ANY_MEMBER = (
    Fault("a flush takes 0.5 s", lambda bed, name: bed.slow_disk(name, 0.5), _DISK),
    Fault("a flush takes 3 s", lambda bed, name: bed.slow_disk(name, 3), _DISK),
    Fault("the disk hangs", lambda bed, name: bed.slow_disk(name, None), _DISK),
    Fault("cannot send", partial(links, conditions=CUT, into=False), _NO_CONTACT),
    Fault("cannot receive", partial(links, conditions=CUT, out=False), _NO_CONTACT),
    RANDOM_LOSS,
    Fault("150 ms delay", _links(LinkConditions(delay=0.15)), "is slow: a round trip"),
    Fault("large packets dropped", _links(LinkConditions(max_packet_bytes=1400)), _LOSS),
    Fault("flapping link", flap, _LOSS),
    Fault("starved", starve, "is starved"),
    Fault("blocked event loop", lambda bed, name: bed.block_loop(name, 0.05), "is starved"),
    Fault("frozen", lambda bed, name: bed.set_frozen(name, is_frozen=True), "does not answer"),
)
FAULTS = (
    *_OF_ANY_MEMBER,
    Fault("`apply` is stuck", lambda bed, name: bed.block_apply(name), "state machine"),
    Fault(
        "the wall clock jumps",
        lambda bed, name: bed.move_wall_clock(name, 3600),
        "wall clock",
        moves_leader=False,
    ),
    Fault(
        "the operator is cut off",
        lambda bed, name: bed.set_link(OPERATOR, name, CUT),
        "the cluster works; this machine cannot reach",
        moves_leader=False,
    ),
    *(fault._replace(on_leader=False, moves_leader=False) for fault in _OF_ANY_MEMBER),
)
