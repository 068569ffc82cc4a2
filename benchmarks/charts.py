"""Draw the charts of the README and the manual as SVG files.

One file serves light and dark pages. So the background is transparent, and each color has a medium
brightness.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import StrMethodFormatter

_GRAY = "#747d88"
#: By the name of a system, which is its title up to the first comma.
_COLORS = {
    "raftify": "#2f81f7",
    "hashicorp/raft": "#d9730d",
    "etcd": "#c45ab3",
    "raftify for Rust": "#9a7b5f",
    "PySyncObj": "#1a9e77",
}
#: The line and the marker of each variant of one system.
_VARIANTS = ["-o", "--s", ":^"]
_WIDTH_INCHES = 8.4

style.use(
    {
        "font.size": 11,
        "text.color": _GRAY,
        "axes.labelcolor": _GRAY,
        "axes.edgecolor": _GRAY,
        "xtick.color": _GRAY,
        "ytick.color": _GRAY,
        "grid.color": _GRAY,
        "grid.alpha": 0.25,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.titlelocation": "left",
        "axes.titlesize": 11,
        "axes.titleweight": "bold",
        "figure.constrained_layout.use": True,
        "legend.frameon": False,
        "legend.fontsize": 10,
        "legend.handlelength": 3,
        "savefig.transparent": True,
        # The same figures give the same file.
        "svg.hashsalt": "raftify",
    }
)


@dataclass(frozen=True, slots=True)
class Panel:
    """One part of a chart. `lines` has the value by system and by the number of calls in flight."""

    title: str
    lines: Mapping[str, Mapping[int, float]]


def draw_lines(path: Path, panels: Sequence[Panel]) -> None:
    """Draw the panels side by side, with the same logarithmic scale."""
    figure = Figure(figsize=(_WIDTH_INCHES, 4.8))
    (row,) = figure.subplots(1, len(panels), sharey=True, squeeze=False)
    for axes, panel in zip(row, panels, strict=True):
        _draw_panel(axes, panel)
    _save(figure, path)


def _draw_panel(axes: Axes, panel: Panel) -> None:
    names = [_name(system) for system in panel.lines]
    for position, (system, line) in enumerate(panel.lines.items()):
        variant = _VARIANTS[names[:position].count(names[position]) % len(_VARIANTS)]
        axes.loglog(list(line), list(line.values()), variant, color=_color(system), label=system)
    axes.set_title(panel.title)
    axes.set_xlabel("calls in flight")
    axes.set_xticks(sorted({in_flight for line in panel.lines.values() for in_flight in line}))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter(StrMethodFormatter("{x:,g}"))
    axes.minorticks_off()
    axes.grid(axis="y")
    axes.legend(loc="upper left", bbox_to_anchor=(0, -0.16))


def draw_bars(path: Path, note: str, panels: Mapping[str, Mapping[str, Sequence[float]]]) -> None:
    """Draw a panel for each title, with a bar for the median milliseconds of each system."""
    rows = max(map(len, panels.values()))
    figure = Figure(figsize=(_WIDTH_INCHES, 1.2 + 0.36 * rows))
    (row,) = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)
    for axes, (title, times) in zip(row, panels.items(), strict=True):
        for system, samples in times.items():
            bar = axes.barh(system, median(samples), height=0.62, color=_color(system))
            axes.bar_label(bar, [f"{median(samples):,.0f} ms"], padding=6, weight="bold")
        axes.set_title(title)
        axes.margins(x=0.45)
        axes.set_xticks([])
        axes.tick_params(length=0, pad=8)
        axes.spines["bottom"].set_visible(False)
    row[0].invert_yaxis()
    figure.supxlabel(note, x=0.01, ha="left", size=10)
    _save(figure, path)


def _name(system: str) -> str:
    return system.partition(",")[0]


def _color(system: str) -> str:
    return _COLORS.get(_name(system), _GRAY)


def _save(figure: Figure, path: Path) -> None:
    figure.savefig(path, metadata={"Date": None})
    print(f"wrote {path}")
