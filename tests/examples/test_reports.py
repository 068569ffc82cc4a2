"""The output of the demo."""

from __future__ import annotations

from io import StringIO

from rich.console import Console

from examples.demo.checks import Check
from examples.demo.report import BARS, show_checks, show_nodes, show_throughput
from examples.demo.writers import History


def create_console(width: int = 100) -> tuple[Console, StringIO]:
    output = StringIO()
    return Console(file=output, width=width), output


def test_the_chart_shows_a_pause_and_a_single_write() -> None:
    console, output = create_console()
    busy = [0.01 * n for n in range(20)]  # 0.2 s with ten writes per 0.1 s
    history = History(acknowledged_at=[*busy, 0.51, *(0.6 + t for t in busy)])
    show_throughput(console, history, killed_at=0.2)
    bars, marker = output.getvalue().splitlines()[1:3]
    assert bars == "  ██   " + BARS[1] + "██"
    assert marker.startswith("    ↑ leader killed")


def test_the_table_of_nodes_shows_a_killed_node() -> None:
    console, output = create_console()
    state = {"role": "follower", "term": 2, "writes": 1997}
    show_nodes(console, {1: state, 2: None}, {1: 4711})
    rows = [line.split("│")[1:-1] for line in output.getvalue().splitlines() if "│" in line]
    assert [cell.strip() for cell in rows[1]] == ["1", "4711", "follower", "2", "1,997"]
    assert [cell.strip() for cell in rows[2]] == ["2", "", "killed", "", ""]


def test_the_tables_fit_a_narrow_terminal() -> None:
    console, output = create_console(width=60)
    state = {"role": "pre_candidate", "term": 2, "writes": 99_997}
    show_nodes(console, {1: state, 2: None}, {1: 4711})
    show_checks(console, [Check("a long name of a check", "a result " * 9, passed=True)], 1)
    text = output.getvalue()
    for word in ("pre_candidate", "99,997", "killed"):
        assert word in text
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= 60


def test_the_result_is_positive_only_if_all_checks_passed() -> None:
    for passed, text in ((True, "All checks passed"), (False, "Some checks failed")):
        console, output = create_console()
        checks = [Check("a", "result", passed=True), Check("b", "result", passed)]
        show_checks(console, checks, 1.0)
        assert text in output.getvalue()
        assert ("✗" in output.getvalue()) is not passed
