"""Explanations and diagrams of violations."""

from __future__ import annotations

import re
from pathlib import Path
from random import Random

import pytest

from raftify.testing.history import FifoQueue, KeyValue, check, save_html
from raftify.testing.history.diagram import Layout, draw, lay_out
from tests.testing.history.histories import (
    KV,
    NOT_LINEARIZABLE,
    exponential_history,
    ok,
    random_history,
    unknown,
)

STALE = [
    ok("alice", KV.put("x", "<old>"), None, 0, 1),
    unknown("carol", KV.put("x", "lost"), 0.5),
    ok("alice", KV.put("x", "new"), None, 2, 3),
    ok("bob", KV.get("x"), "<old>", 4, 5),
    ok("dora", KV.get("x"), "new", 4.5, 8),
    ok("alice", KV.get("x"), "new", 6, 7),
]


def test_explanation_has_the_failed_operation_and_the_expected_output() -> None:
    text = check(STALE, KV).explain()
    assert "no valid order includes bob: get(x) -> <old>" in text
    assert "1. alice: put(x, <old>)" in text
    expected = (
        "cannot continue with bob: get(x) -> <old> [4.000000 .. 5.000000]: the model returns new"
    )
    assert expected in text


def test_explanation_lists_all_dead_ends() -> None:
    history = [
        ok("a", KV.put("x", 1), None, 0, 3),
        ok("b", KV.put("x", 2), None, 0, 3),
        ok("c", KV.get("x"), 9, 4, 5),
    ]
    text = check(history, KV).explain()
    assert "the model returns 1" in text
    assert "the model returns 2" in text


def layout_of(history: list[object]) -> Layout:
    verdict = check(history, KeyValue())  # type: ignore[arg-type]  # the caller's list is narrower
    part = verdict.failed_partition or verdict.partitions[0]
    return lay_out(verdict.model, part.operations, part.found)


def test_bars_are_in_time_order_without_overlaps() -> None:
    layout = layout_of([*STALE])
    bars = {bar.label: bar for bar in layout.bars}
    assert bars["put(x, <old>) -> None"].right < bars["put(x, new) -> None"].left
    lost = bars["put(x, lost) -> ?"]
    assert lost.right == max(bar.right for bar in layout.bars)
    for one in layout.bars:
        assert one.right <= layout.width
        assert one.top < layout.height
        for other in layout.bars:
            if one is not other and one.top == other.top:
                assert one.right <= other.left or other.right <= one.left


def test_failed_operation_is_marked_and_the_others_are_numbered() -> None:
    layout = layout_of([*STALE])
    assert [bar.label for bar in layout.bars if bar.stuck] == ["get(x) -> <old>"]
    numbers = {bar.label: bar.number for bar in layout.bars if bar.number}
    assert numbers["put(x, <old>) -> None"] < numbers["put(x, new) -> None"]
    # The operation that was called after the failed one had returned is not shown.
    assert layout.left_out == 1


@pytest.mark.parametrize("name", NOT_LINEARIZABLE)
def test_every_violation_can_be_drawn(name: str, tmp_path: Path) -> None:
    model = FifoQueue() if "queue" in str(NOT_LINEARIZABLE[name]) else KeyValue()
    save_html(tmp_path / "picture.html", check(NOT_LINEARIZABLE[name], model))
    page = (tmp_path / "picture.html").read_text(encoding="utf-8")
    assert 'class="stuck"' in page
    assert "prefers-color-scheme: dark" in page
    assert not re.search(r"(src|href)=|https?:|@import|url\(", page)


def test_values_are_escaped() -> None:
    page = draw(check(STALE, KV))
    assert "&lt;old&gt;" in page
    assert "<old>" not in page


@pytest.mark.slow
def test_diagram_of_a_long_history_shows_only_the_end() -> None:
    history = [*random_history(Random(1), KV, size=900, clients=5, parts=1, unknown_rate=0.0)]
    history.append(ok("late", KV.get("key 0"), "never", 2000, 2001))
    verdict = check(history, KV)
    part = verdict.failed_partition
    assert part is not None
    layout = lay_out(KV, part.operations, part.found)
    assert 5 < len(layout.bars) < 60
    assert layout.bars[-1].operation.client == "late" or any(bar.stuck for bar in layout.bars)
    assert max(bar.number for bar in layout.bars) > 800


def test_linearizable_and_inconclusive_histories_can_be_drawn() -> None:
    assert 'class="stuck" x="2"' in draw(check(STALE[:3], KV)), "the legend"
    assert "The numbers show a valid order" in draw(check(STALE[:3], KV))
    assert "reached its limit" in draw(check(exponential_history(8), KV, max_steps=100))
    with pytest.raises(ValueError, match="empty"):
        draw(check([], KV))
