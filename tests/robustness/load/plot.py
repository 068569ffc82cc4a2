"""Plots the samples of a load test."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from tests.robustness.process_metrics import Sample

#: Metric, title with unit, and conversion factor to this unit.
PANELS = (
    ("memory_kib", "anonymous memory (RssAnon), MiB", 1 / 1024),
    ("disk_kib", "log directory on disk, MiB", 1 / 1024),
    ("log_kib", "LMDB pages in use, MiB", 1 / 1024),
    ("objects", "Python objects tracked by the garbage collector, thousands", 1 / 1000),
    ("descriptors", "open file descriptors", 1),
    ("threads", "threads", 1),
    ("tasks", "asyncio tasks", 1),
    ("p99_ms", "write latency: 99th percentile (thin line: median), ms", 1),
)


def draw(samples: Sequence[Sample], path: Path, title: str) -> bool:
    """Write the plot to `path`. Return False if matplotlib is not installed."""
    try:
        from matplotlib.backends.backend_agg import FigureCanvasAgg  # noqa: PLC0415  # optional
        from matplotlib.figure import Figure  # noqa: PLC0415  # optional
    except ImportError:
        return False
    figure = Figure(figsize=(13, 13), layout="constrained")
    FigureCanvasAgg(figure)
    figure.suptitle(title)
    steady_end = max((s.seconds for s in samples if s.phase == "steady"), default=0.0) / 60
    names = sorted({s.who for s in samples})
    for axes, (what, label, factor) in zip(figure.subplots(4, 2).flat, PANELS, strict=True):
        for who in names:
            process_samples = [s for s in samples if s.who == who]
            times = [s.seconds / 60 for s in process_samples]
            values = [getattr(s, what) * factor for s in process_samples]
            if not any(values):
                continue
            colour = f"C{names.index(who)}"
            axes.plot(times, values, label=who, linewidth=1.2, color=colour)
            if what == "p99_ms":
                axes.plot(times, [s.p50_ms for s in process_samples], color=colour, linewidth=0.5)
        axes.axvline(steady_end, color="black", linestyle=":", linewidth=1)
        axes.set(title=label, xlabel="minutes")
        axes.set_ylim(bottom=0)
        axes.grid(visible=True, alpha=0.3)
    handles, labels = figure.axes[0].get_legend_handles_labels()
    note = "dotted line: start of the node restarts"
    figure.legend(handles, labels, loc="outside lower center", ncols=len(names), title=note)
    figure.savefig(path, dpi=110)
    return True
