"""The bytes of the health probe that each member sends to each other one (decision "Slow leaders").

A probe travels on the stream of Raft messages, so it measures the link that Raft uses. It is the
context of a heartbeat response with term 0. The core never sends such a message, and the node takes
it out before the core sees it. `health/probes.py` explains the measurements.

The context is `_HEADER`, followed by one `_LINK` for each link of the sender.

The context of a vote has only the wall clock of the voter; see `node/shared/clock.py`.
"""

from __future__ import annotations

import math
from struct import Struct
from struct import error as StructError  # noqa: N812 - a class
from typing import Final, NamedTuple

from raftify.core.types import Message, MessageType
from raftify.errors import MalformedMessage
from raftify.wire.report import LinkHealth, MemberHealth

#: The first five fields of `Probe`, the values of `MemberHealth`, and the number of links.
_HEADER: Final = Struct("<Q6d?d???qH")
#: The id of the member at the other end, and the fields of `LinkHealth`.
_LINK: Final = Struct("<Q3dI")
_CLOCK: Final = Struct("<d")
#: Stands for a `disk_seconds` of None.
_UNKNOWN: Final = -1.0
#: The largest valid time in seconds, about 3,000 years.
_LIMIT: Final = 1e11


class Probe(NamedTuple):
    """One health probe. Times are seconds.

    The receiver computes the round trip as NTP does (RFC 5905, section 8).

    Attributes:
        number: counts the sender's rounds, so that the receiver notices a loss.
        sent: the time since the sender's start or its last long freeze, on its monotonic clock.
        wall_clock: the sender's Unix time.
        echo: `sent` of the receiver's last probe that has arrived, or -1.
        held: the time from the arrival of the probe `echo` until this probe was sent.
    """

    number: int
    sent: float
    wall_clock: float
    echo: float
    held: float
    health: MemberHealth


def is_probe(message: Message) -> bool:
    return not message.term and message.msg_type is MessageType.HEARTBEAT_RESPONSE


def encode_probe(probe: Probe, from_id: int, to: int) -> Message:
    health = probe.health
    disk = _UNKNOWN if health.disk_seconds is None else health.disk_seconds
    own = disk, health.loop_seconds, health.is_busy, health.blocked_seconds
    flags = health.can_lead, health.is_disk_idle, health.is_diverged
    data = _HEADER.pack(*probe[:5], *own, *flags, health.priority, len(health.links))
    for node_id, link in health.links.items():
        times = link.round_trip_seconds, link.slow_round_trip_seconds, link.clock_seconds
        # These times come from the probes of another member. Limit them, so that absurd values of
        # that member cannot make this node's probe invalid.
        limited = (max(-_LIMIT, min(seconds, _LIMIT)) for seconds in times)
        data += _LINK.pack(node_id, *limited, link.reconnects)
    return Message(MessageType.HEARTBEAT_RESPONSE, to=to, from_=from_id, context=data)


def decode_probe(message: Message) -> Probe:
    """Decode a probe. Further bytes at its end are skipped, so that a later release can add fields.

    Raises:
        MalformedMessage: the probe is incomplete, or has an invalid time.
    """
    data = message.context
    try:
        *header, priority, count = _HEADER.unpack_from(data)
        number, *numbers, can_lead, is_disk_idle, is_diverged = header
        links = [_LINK.unpack_from(data, _HEADER.size + i * _LINK.size) for i in range(count)]
    except StructError:
        raise MalformedMessage(f"the probe of node {message.from_} is incomplete") from None
    values = [*numbers, *(value for link in links for value in link[1:4])]
    durations = [*numbers[5:], *(value for link in links for value in link[1:3])]
    if (
        not all(math.isfinite(each) and abs(each) <= _LIMIT for each in values)
        or min(durations) < 0
    ):
        raise MalformedMessage(f"the probe of node {message.from_} has an invalid time")
    sent, wall_clock, echo, held, disk, loop, is_busy, blocked = numbers
    health = MemberHealth(
        disk if disk >= 0 else None,
        loop,
        is_busy,
        blocked,
        can_lead,
        priority,
        {link[0]: LinkHealth(*link[1:]) for link in links},
        is_disk_idle,
        is_diverged,
    )
    return Probe(number, sent, wall_clock, echo, held, health)


def encode_clock(wall_clock: float) -> bytes:
    return _CLOCK.pack(wall_clock)


def decode_clock(data: bytes) -> float:
    """Return the Unix time in the context of a vote. Raises MalformedMessage."""
    wall_clock: float = _CLOCK.unpack(data)[0] if len(data) == _CLOCK.size else math.nan
    if not abs(wall_clock) <= _LIMIT:
        raise MalformedMessage("a vote has an invalid time")
    return wall_clock
