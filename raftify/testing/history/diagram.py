"""Draws the result of a linearizability check as a self-contained HTML page."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from typing import Any

from raftify.errors.arguments import user_path
from raftify.testing.history.history import Operation, Outcome
from raftify.testing.history.linearizability import (
    CheckResult,
    Partition,
    Verdict,
    describe_operation,
    relative_to,
)
from raftify.testing.history.models import Model
from raftify.testing.history.search import SearchResult

# Sizes in pixels. The character width is that of a 12-pixel monospaced font, rounded up.
_CHARACTER_WIDTH = 7.4
_GAP = 12.0
#: Width of the number before a label: padding, and each digit.
_BADGE_PADDING = 16.0
_DIGIT_WIDTH = 7.0
_ROW_HEIGHT = 34.0
_BAR_HEIGHT = 24.0
_LANE_GAP = 10.0
_MARGIN = 14.0
#: Maximum number of characters of a label. The tooltip has the full text.
_MAX_LABEL = 44
#: How many placed operations are shown before the one that does not fit.
_SHOWN_BEFORE_FAILURE = 16
#: How many operations are shown of a linearizable partition.
_MAX_SHOWN = 60
_STYLE = """
:root { color-scheme: light dark; --page: #ffffff; --text: #1b1f24; --soft: #57606a;
  --line: #d0d7de; --lane: #f6f8fa; --bar: #ddeafb; --edge: #3574c4; --open: #f4efdc;
  --open-edge: #9a6700; --bad: #ffdcd7; --bad-edge: #c1121f; --badge: #1f4f91;
  --on-badge: #ffffff; --aside: #eceff2; --aside-edge: #8c959f; }
@media (prefers-color-scheme: dark) { :root { --page: #14171b; --text: #e6e9ed; --soft: #9aa4af;
  --line: #343b44; --lane: #1b2026; --bar: #1d3554; --edge: #6ba3ea; --open: #3a3015;
  --open-edge: #d4a72c; --bad: #571b1b; --bad-edge: #ff7b72; --badge: #8fbcf5;
  --on-badge: #0d1b2e; --aside: #2a3038; --aside-edge: #77818c; } }
body { background: var(--page); color: var(--text); margin: 1.5rem;
  font: 15px/1.5 system-ui, sans-serif; }
h1 { font-size: 1.25rem; margin: 0 0 .5rem; }
p { margin: .25rem 0; color: var(--soft); max-width: 70rem; }
.picture { display: flex; margin: 1rem 0; border: 1px solid var(--line); }
.clients { flex: none; max-width: 14rem; overflow: hidden; border-right: 1px solid var(--line); }
.time { overflow-x: auto; }
svg { display: block; font: 12px ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; }
svg text { fill: var(--text); dominant-baseline: central; }
.lane { fill: var(--lane); }
.bar { fill: var(--bar); stroke: var(--edge); }
.aside { fill: var(--aside); stroke: var(--aside-edge); }
.unknown { fill: var(--open); stroke: var(--open-edge); stroke-dasharray: 5 3; }
.stuck { fill: var(--bad); stroke: var(--bad-edge); stroke-width: 2.5; }
.badge { fill: var(--badge); }
svg .number { fill: var(--on-badge); text-anchor: middle; font-weight: 600; font-size: 11px; }
svg .mark { fill: var(--bad-edge); text-anchor: middle; font-weight: 700; font-size: 15px; }
pre { font: 12px/1.5 ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace;
  overflow-x: auto; background: var(--lane); border: 1px solid var(--line); padding: .75rem; }
.legend { display: flex; flex-wrap: wrap; gap: .25rem 1.25rem; }
.legend svg { display: inline-block; vertical-align: middle; margin-right: .35rem; }
"""
#: The marked operation is at the right end.
_SCROLL_TO_END = "<script>document.querySelector('.time').scrollLeft = 1e6</script>"
_LEGEND = (
    ("bar", "1", "successful, with its position in the order"),
    ("aside", "", "successful, not part of the order"),
    ("unknown", "", "unknown outcome: may take effect at any later time, or never"),
    ("stuck", "!", "does not fit into any valid order"),
)


def draw(verdict: Verdict, partition: Partition | None = None) -> str:
    """Return an HTML page with a diagram of one partition.

    Each client has a lane. Time runs from left to right. The numbers show the linearization, or the
    longest partial linearization if there is none. The operation that does not fit is marked.

    Args:
        verdict: the result of `check`.
        partition: the partition to draw. Default: the one that failed, or else the first one.

    Raises:
        ValueError: the history has no operations.
    """
    partition = partition or verdict.failed_partition or next(iter(verdict.partitions), None)
    if partition is None:
        raise ValueError("cannot draw an empty history")
    layout = lay_out(verdict.model, partition.operations, partition.found)
    name = "" if partition.name is None else f": partition {partition.name!r}"
    title = escape(f"{partition.result.value.capitalize()}{name}")
    pieces = [
        "<!DOCTYPE html>",
        f'<html lang="en"><head><meta charset="utf-8"><title>{title}</title>',
        f"<style>{_STYLE}</style></head><body>",
        f"<h1>{title}</h1>",
        f"<p>{escape(_summary(partition, layout))}</p>",
        f"<p>{escape(relative_to(verdict.start_time))}</p>",
        _legend(),
        '<div class="picture">',
        _client_names(layout),
        _timeline(verdict.model, layout, verdict.start_time),
        "</div>",
    ]
    if partition is verdict.failed_partition:
        pieces += [f"<pre>{escape(verdict.explain())}</pre>", _SCROLL_TO_END]
    return "\n".join([*pieces, "</body></html>\n"])


def save_html(path: Path | str, verdict: Verdict, partition: Partition | None = None) -> None:
    """Write the diagram of `draw` to `path`.

    Raises:
        ValueError: the history has no operations.
        OSError: the file cannot be written.
    """
    user_path("path", path).write_text(draw(verdict, partition), encoding="utf-8")


@dataclass(frozen=True)
class Bar:
    """An operation in the diagram.

    Args:
        number: position in the displayed order, from 1; 0 if the operation is not part of it.
        state: state after the operation, if it has a number.
        stuck: whether it is the operation that could not be ordered.
    """

    operation: Operation
    label: str
    label_at: float
    number: int
    state: Any
    stuck: bool
    left: float
    right: float
    top: float


@dataclass(frozen=True)
class Lane:
    """The rows of one client. `height` includes the gap below."""

    client: Hashable
    top: float
    height: float


@dataclass(frozen=True)
class Layout:
    """The geometry of a diagram. `left_out` is the number of operations that are not shown."""

    bars: tuple[Bar, ...]
    lanes: tuple[Lane, ...]
    width: float
    height: float
    left_out: int


def lay_out(model: Model[Any], operations: Sequence[Operation], found: SearchResult) -> Layout:
    """Select the relevant operations of one partition and compute their positions."""
    order = found.order
    if order is None:
        order = found.dead_ends[0].order if found.dead_ends else ()
    numbers = {id(operation): (number, state) for number, (operation, state) in enumerate(order, 1)}
    shown = _select_operations(operations, found, [operation for operation, _ in order])
    labels = {id(operation): _shorten(describe_operation(model, operation)) for operation in shown}
    digits = len(str(len(order)))
    indent = _BADGE_PADDING + digits * _DIGIT_WIDTH
    min_widths = {
        key: indent + len(label) * _CHARACTER_WIDTH + _GAP for key, label in labels.items()
    }
    spans, width = _horizontal_positions(shown, min_widths)
    bars, lanes, top = [], [], _MARGIN
    for client, rows in _assign_rows(shown, spans).items():
        lanes.append(Lane(client, top, len(rows) * _ROW_HEIGHT + _LANE_GAP))
        for row in rows:
            for operation in row:
                number, state = numbers.get(id(operation), (0, None))
                left, right = spans[id(operation)]
                label = labels[id(operation)]
                stuck = operation is found.stuck
                label_at = left + (indent if number or stuck else _GAP / 2)
                bars.append(Bar(operation, label, label_at, number, state, stuck, left, right, top))
            top += _ROW_HEIGHT
        top += _LANE_GAP
    return Layout(tuple(bars), tuple(lanes), width, top, len(operations) - len(shown))


def _select_operations(
    operations: Sequence[Operation], found: SearchResult, placed: Sequence[Operation]
) -> list[Operation]:
    """Return the operations near the failure, or the first ones if there is no failure.

    Operations that were called after the failed operation had returned cannot be the reason.
    """
    if found.stuck is None:
        return list(operations[:_MAX_SHOWN])
    start = min(
        (operation.called for operation in placed[-_SHOWN_BEFORE_FAILURE:]), default=-math.inf
    )
    nearby = {id(operation) for operation in placed[-_SHOWN_BEFORE_FAILURE:]}
    return [
        operation
        for operation in operations
        if operation.called <= found.stuck.ends
        and (id(operation) in nearby or start <= _known_end(operation))
    ]


def _known_end(operation: Operation) -> float:
    """Return the end of `operation`, or the time of its call if the outcome is unknown."""
    return operation.called if operation.ends == math.inf else operation.ends


def _horizontal_positions(
    shown: Sequence[Operation], min_widths: dict[int, float]
) -> tuple[dict[int, tuple[float, float]], float]:
    """Return the left and right edge of each bar, and the total width.

    Calls and returns are spaced evenly in the order of their times, and each bar is at least as
    wide as its label. The width of a bar is therefore not proportional to the duration.
    """
    events = [(operation.called, 0, number) for number, operation in enumerate(shown)]
    events += [
        (operation.ends, 1, number)
        for number, operation in enumerate(shown)
        if operation.ends < math.inf
    ]
    lefts: dict[int, float] = {}
    spans: dict[int, tuple[float, float]] = {}
    x = _MARGIN
    for _, is_return, number in sorted(events):
        key = id(shown[number])
        if is_return:
            x = max(x, lefts[key] + min_widths[key])
            spans[key] = lefts[key], x
        else:
            lefts[key] = x
        x += _GAP
    open_ended = [operation for operation in shown if id(operation) not in spans]
    width = max(
        [x, *(lefts[id(operation)] + min_widths[id(operation)] + _GAP for operation in open_ended)]
    )
    for operation in open_ended:
        spans[id(operation)] = lefts[id(operation)], width
    return spans, width + _MARGIN


def _assign_rows(
    shown: Iterable[Operation], spans: dict[int, tuple[float, float]]
) -> dict[Hashable, list[list[Operation]]]:
    """Distribute the operations of each client to as few rows as possible without overlaps."""
    clients: dict[Hashable, list[list[Operation]]] = {}
    for operation in sorted(shown, key=lambda operation: operation.called):
        rows = clients.setdefault(operation.client, [])
        left = spans[id(operation)][0]
        for row in rows:
            if spans[id(row[-1])][1] <= left:
                row.append(operation)
                break
        else:
            rows.append([operation])
    return dict(sorted(clients.items(), key=lambda item: str(item[0])))


def _shorten(label: str) -> str:
    return label if len(label) <= _MAX_LABEL else f"{label[: _MAX_LABEL - 1]}…"


def _summary(partition: Partition, layout: Layout) -> str:
    shown = len(layout.bars)
    text = (
        f"{shown} of {shown + layout.left_out} operations, sorted by the times of calls and returns"
    )
    if partition.result is CheckResult.LINEARIZABLE:
        return f"{text}. The numbers show a valid order."
    if partition.result is CheckResult.INCONCLUSIVE:
        return f"{text}. The search reached its limit at the marked operation."
    return f"{text}. Operations after the marked one are irrelevant and not shown."


def _legend() -> str:
    items = [
        f'<span><svg width="34" height="20"><rect class="{kind}" x="2" y="2" width="30" '
        f'height="16" rx="4"/>{_badge(number, 12.0, 10.0)}</svg>{text}</span>'
        for kind, number, text in _LEGEND
    ]
    return f'<p class="legend">{"".join(items)}</p>'


def _badge(number: str, x: float, y: float) -> str:
    if not number:
        return ""
    if number == "!":
        return f'<text class="mark" x="{x:.1f}" y="{y:.1f}">!</text>'
    half = 4.5 + 3.5 * len(number)
    return (
        f'<rect class="badge" x="{x - half:.1f}" y="{y - 8:.1f}" width="{2 * half:.1f}" '
        f'height="16" rx="8"/><text class="number" x="{x:.1f}" y="{y:.1f}">{number}</text>'
    )


def _client_names(layout: Layout) -> str:
    names = [str(lane.client) for lane in layout.lanes]
    width = 24 + 8 * max(map(len, names), default=0)
    rows = [
        f'<text x="12" y="{lane.top + _BAR_HEIGHT / 2:.1f}">{escape(name)}</text>'
        for lane, name in zip(layout.lanes, names, strict=True)
    ]
    size = f'width="{width}" height="{layout.height:.0f}"'
    return f'<div class="clients"><svg {size} role="img">{"".join(rows)}</svg></div>'


def _timeline(model: Model[Any], layout: Layout, start: float) -> str:
    width = f"{layout.width:.0f}"
    stripes = [
        f'<rect class="lane" x="0" y="{lane.top - 5:.1f}" width="{width}" '
        f'height="{lane.height:.1f}"/>'
        for lane in layout.lanes[::2]
    ]
    bars = [_bar(model, bar, start) for bar in layout.bars]
    size = f'width="{width}" height="{layout.height:.0f}"'
    body = "\n".join([*stripes, *bars])
    return f'<div class="time"><svg {size} role="img">{body}</svg></div>'


def _bar(model: Model[Any], bar: Bar, start: float) -> str:
    operation = bar.operation
    kind = "bar" if bar.number else "aside"
    if operation.outcome is Outcome.UNKNOWN:
        kind = "unknown"
    if bar.stuck:
        kind = "stuck"
    middle = bar.top + _BAR_HEIGHT / 2
    number = "!" if bar.stuck else str(bar.number or "")
    badge_at = (bar.left + bar.label_at) / 2 - 1
    return (
        f"<g><title>{escape(_tooltip(model, bar, start))}</title>"
        f'<rect class="{kind}" x="{bar.left:.1f}" y="{bar.top:.1f}" '
        f'width="{bar.right - bar.left:.1f}" height="{_BAR_HEIGHT:.0f}" rx="4"/>'
        f"{_badge(number, badge_at, middle)}"
        f'<text x="{bar.label_at:.1f}" y="{middle:.1f}">{escape(bar.label)}</text></g>'
    )


def _tooltip(model: Model[Any], bar: Bar, start: float) -> str:
    operation = bar.operation
    lines = [f"{operation.client}: {model.describe_request(operation.input)}"]
    if operation.outcome is Outcome.OK:
        lines.append(f"output: {model.describe_output(operation.input, operation.output)}")
    else:
        lines.append(f"outcome: {operation.outcome.value}")
    end = "" if operation.returned is None else f"{operation.returned - start:.6f}"
    lines.append(f"from {operation.called - start:.6f} s to {f'{end} s' if end else 'the end'}")
    if bar.number:
        lines.append(f"position {bar.number}, state after it: {model.describe_state(bar.state)}")
    return "\n".join(lines)
