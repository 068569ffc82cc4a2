"""The JSON of a report, which is foreign data for its reader."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from rich.console import Console

from raftify.cli.describe import show_metrics, show_node
from raftify.cli.status import show_status
from raftify.errors import MalformedMessage
from raftify.monitoring.diagnosis import derive_status
from raftify.monitoring.observations import Observations
from raftify.wire.report import Problem, decode_report
from tests.support.reports import degraded, progress, report

EVENT = {"kind": "disk", "text": "slow", "seconds": 1.5, "number": 2}
FULL = report(
    1,
    membership={"voters": [1], "peers": {1: {"address": "n:1", "is_joining": True}}},
    peers=progress(2, last_contact_seconds=1.5),
    problems=[EVENT],
    degraded=[degraded("link", 1, other_id=2)],
    events=[EVENT],
    last_contact_seconds={1: None},
    latency={"commit": {"counts": [1], "sum": 0.5}},
)


def test_a_report_can_be_decoded_and_unknown_keys_are_ignored() -> None:
    decoded = decode_report(json.dumps(FULL.as_dict() | {"novelty": [1]}))
    assert (decoded, decoded.as_dict()) == (FULL, FULL.as_dict())


def test_a_problem_of_a_newer_release_is_kept() -> None:
    (problem,) = report(1, problems=[EVENT | {"kind": "novelty", "is_warning": True}]).problems
    assert problem == Problem("novelty", "slow", True, seconds=1.5)


@pytest.mark.parametrize("text", ["", "[1]", "null", "{}", "[" * 100_000], ids=lambda t: t[:9])
def test_other_text_is_malformed(text: str) -> None:
    with pytest.raises(MalformedMessage, match="report is invalid"):
        decode_report(text)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("term", "1"),
        ("term", True),
        ("term", None),
        ("applied", 10**400),
        ("role", "king"),
        ("leader_seconds", float("nan")),
        ("certificate_days_left", -1e9),
        ("events", [EVENT | {"seconds": 1e300}]),
        ("membership", {"peers": {i: {"address": "n:1"} for i in range(1025)}}),
    ],
    ids=lambda value: f"{value!s:.20}",
)
def test_the_error_names_an_invalid_value(name: str, value: object) -> None:
    with pytest.raises(MalformedMessage, match=f"report.{name}"):
        report(1, **{name: value})


def replaced(value: Any, other: object) -> Iterator[object]:
    """Yield `value` with `other` in each of its places."""
    yield other
    if isinstance(value, list):
        yield from ([new] for item in value for new in replaced(item, other))
    elif isinstance(value, dict):
        yield from (value | {key: new} for key in value for new in replaced(value[key], other))


@pytest.mark.slow
@pytest.mark.parametrize("other", [None, -1, 2**64 - 1, "\x1b\ud800", [[]], {"x": {}}], ids=ascii)
def test_each_accepted_report_can_be_printed(other: object) -> None:
    out = io.StringIO()
    console = Console(file=out, markup=False)
    show_node(console, FULL)
    for values in replaced(FULL.as_dict(), other):
        with suppress(MalformedMessage):
            decoded, observed = decode_report(json.dumps(values)), Observations(["n:1"])
            observed.record("n:1", decoded, 0)
            show_status(console, derive_status(observed, 0))
            show_node(console, decoded)
            show_metrics(console, decoded)
    assert b"\x1b" not in out.getvalue().encode()
