"""The probe that each member sends regularly to each other one (decision 43).

It is the context of a heartbeat response without a term. The core never sends or receives one.
"""

from __future__ import annotations

import math
from struct import Struct
from struct import error as StructError  # noqa: N812 - a class
from typing import Final, NamedTuple

from raftify.core.types import Message, MessageType
from raftify.errors import MalformedMessage
from raftify.raft.wire.report import LinkHealth, MemberHealth

_HEADER: Final = Struct("<Q6d?d??qH")
_LINK: Final = Struct("<Q3dI")
_UNKNOWN: Final = -1.0
_LIMIT: Final = 1e11


class Probe(NamedTuple):
    """Times are seconds. The receiver computes the round trip as NTP does (RFC 5905, section 8).

    Attributes:
        number: counts the sender's rounds, so that the receiver notices a loss.
        sent: on the sender's monotonic clock, since its start or its last long pause.
        wall_clock: the sender's Unix time.
        echo: `sent` of the receiver's last probe that has arrived, or -1.
        held: since that one has arrived.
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
    flags = health.can_lead, health.is_single_flush
    data = _HEADER.pack(*probe[:5], *own, *flags, health.priority, len(health.links))
    for node_id, link in health.links.items():
        times = link.round_trip_seconds, link.slow_round_trip_seconds, link.clock_seconds
        # They depend on that member's probes, which must not make this one invalid.
        limited = (max(-_LIMIT, min(seconds, _LIMIT)) for seconds in times)
        data += _LINK.pack(node_id, *limited, link.reconnects)
    return Message(MessageType.HEARTBEAT_RESPONSE, to=to, from_=from_id, context=data)


def decode_probe(message: Message) -> Probe:
    """Ignore further bytes, which a later release can add. Raises MalformedMessage."""
    data = message.context
    try:
        number, *numbers, can_lead, is_single_flush, priority, count = _HEADER.unpack_from(data)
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
        is_single_flush,
    )
    return Probe(number, sent, wall_clock, echo, held, health)
