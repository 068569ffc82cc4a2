"""Write the Grafana dashboard for jobs: python -m addons.objects.scripts.dashboard."""

from __future__ import annotations

from pathlib import Path

from scripts.generate import dashboard

FILE = Path(__file__).resolve().parents[1] / "deploy/monitoring/dashboard.json"
PLOTS = [
    ("Waiting jobs", "short", "raftify_jobs_waiting{}"),
    ("Late jobs", "short", "raftify_jobs_late{}"),
    ("Dead letters", "short", "raftify_jobs_dead{}"),
    ("Jobs are paused", "none", "raftify_jobs_paused{}"),
    ("Paused functions", "none", "max by (function, cause) (raftify_jobs_function_paused{})"),
]


def generate() -> str:
    return dashboard.generate("raftify-objects", [], PLOTS)


if __name__ == "__main__":
    FILE.write_text(generate())
