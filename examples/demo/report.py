"""The output of the demo."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from examples.demo.checks import Check
from examples.demo.writers import History
from examples.support.process_cluster import NodeState

BARS = " ▁▂▃▄▅▆▇█"


def show_nodes(
    console: Console, states: Mapping[int, NodeState | None], pids: Mapping[int, int]
) -> None:
    """Print a table of all nodes. The state of a node that is not running is None."""
    table = Table(box=box.ROUNDED)
    for heading in ("node", "process", "state"):
        table.add_column(heading, no_wrap=True)
    for heading in ("term", "writes"):
        table.add_column(heading, justify="right")
    for node_id, state in sorted(states.items()):
        if state is None:
            table.add_row(str(node_id), "", Text("killed", "bold red"))
            continue
        role = str(state["role"])
        style = "bold green" if role == "leader" else "cyan"
        table.add_row(
            str(node_id), str(pids[node_id]), Text(role, style), str(state["term"]),
            f"{state['writes']:,}",
        )  # fmt: skip
    console.print(table)


def show_throughput(console: Console, history: History, killed_at: float) -> None:
    """Print a bar chart of the acknowledged writes per 0.1 s, from 1.5 s before the kill."""
    start = max(killed_at - 1.5, history.acknowledged_at[0])
    counts = [0] * (int((history.acknowledged_at[-1] - start) * 10) + 1)
    for time in history.acknowledged_at:
        if time >= start:
            counts[int((time - start) * 10)] += 1
    counts = counts[: console.width - 4]
    maximum = max(counts)
    kill = int((killed_at - start) * 10)
    # Round up, so that a single write is visible.
    bars = "".join(BARS[-(-count * (len(BARS) - 1) // maximum)] for count in counts)
    console.print(f"Acknowledged writes per 0.1 s (the highest bar is {maximum}):")
    console.print(Text("  ") + Text(bars[:kill], "green") + Text(bars[kill:], "cyan"))
    console.print(Text("  " + " " * kill + "↑ leader killed", "bold red"))


def show_checks(console: Console, checks: Sequence[Check], seconds: float) -> None:
    table = Table(box=box.ROUNDED)
    for heading in ("", "check", "result"):
        table.add_column(heading)
    for check in checks:
        mark = Text("✓", "bold green") if check.passed else Text("✗", "bold red")
        table.add_row(mark, check.name, Text(check.result))  # an error can look like markup
    console.print(table)
    if all(check.passed for check in checks):
        console.print(f"[bold green]All checks passed[/] in {seconds:.1f} s.")
    else:
        console.print("[bold red]Some checks failed.[/]")
