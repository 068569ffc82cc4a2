"""Write the Grafana dashboard with typed builders: python -m scripts.generate.dashboard."""

from __future__ import annotations

import re
from pathlib import Path

from grafana_foundation_sdk.builders import dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.builders.common import ReduceDataOptions, VizLegendOptions
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import BigValueColorMode, DataSourceRef
from grafana_foundation_sdk.models.dashboard import VariableRefresh

FILE = Path(__file__).resolve().parents[2] / "deploy/monitoring/dashboard.json"
SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
#: Title, unit and query. `{}` stands for the selected job, and `[]` for the interval of a rate.
NUMBERS = [
    ("Has a leader", "bool_yes_no", "max(raftify_has_leader{})"),
    ("Ready nodes", "none", "sum(raftify_caught_up{})"),
    ("Members", "none", "max(raftify_voters{} + raftify_learners{})"),
    ("Problems", "none", "sum(raftify_problem{}) or 0 * max(raftify_running{})"),
    ("Term", "none", "max(raftify_term{})"),
    ("First certificate expires in", "s", "min(raftify_certificate_remaining_seconds{})"),
]
PLOTS = [
    ("Leader", "none", "raftify_is_leader{}"),
    ("Ready", "none", "raftify_caught_up{}"),
    (
        "Leader changes in 15 minutes",
        "none",
        "round(increase(raftify_leader_changes_total{}[15m]))",
    ),
    ("Committed entries", "ops", "rate(raftify_committed_entries_total{}[])"),
    ("Pending proposals", "short", "raftify_pending_proposals{}"),
    ("Entries to apply", "short", "raftify_committed_index{} - raftify_applied_index{}"),
    *(
        (
            f"{name.capitalize().replace('_', ' ')} latency, 99th percentile",
            "s",
            f"histogram_quantile(0.99, rate(raftify_{name}_duration_seconds_bucket{{}}[{period}]))",
        )
        for name in ("write", "read", "commit", "apply", "disk_sync", "send", "snapshot")
        for period in ["1h" if name == "snapshot" else ""]
    ),
    ("Failed calls", "ops", "sum by (call, error) (rate(raftify_call_errors_total{}[]))"),
    ("Degraded members", "none", "max by (peer) (raftify_degraded{})"),
    ("Disk flush", "s", "raftify_disk_flush_seconds{}"),
    ("Event loop delay", "s", "raftify_event_loop_delay_seconds{}"),
    ("Round trip of the best link", "s", "min by (peer) (raftify_peer_round_trip_seconds{})"),
    (
        "Reconnects in 15 minutes",
        "none",
        "sum by (peer) (round(increase(raftify_peer_reconnects_total{}[15m])))",
    ),
    ("Clock difference", "s", "min by (peer) (abs(raftify_peer_clock_offset_seconds{}))"),
    ("Failed entries", "none", "raftify_apply_failures_total{}"),
    ("Comparisons with different states", "none", "raftify_state_differences_total{}"),
    (
        "Age of the last backup",
        "s",
        "time() - max by (job) (max_over_time(raftify_last_backup_timestamp_seconds{}[7d]) > 0)",
    ),
    ("Lag of followers, in entries", "short", "max by (peer) (raftify_peer_lag_entries{})"),
    ("Last contact", "s", "max by (peer) (raftify_peer_last_contact_seconds{})"),
    ("Log size", "bytes", "raftify_log_size_bytes{}"),
    ("Snapshot size", "bytes", "raftify_snapshot_size_bytes{}"),
    ("Space for entries", "bytes", "raftify_quota_available_bytes{}"),
    ("CPU", "percentunit", "rate(process_cpu_seconds_total{}[])"),
    ("Memory", "bytes", "process_resident_memory_bytes{}"),
]


def target(query: str) -> prometheus.Dataquery:
    legend = "{{address}}" if "raftify_" in query else "{{instance}}"
    if labels := re.search(r" by \((.*?)\)", query):
        legend = " ".join(f"{{{{{label}}}}}" for label in labels[1].split(", "))
    return (
        prometheus.Dataquery()
        .expr(query.replace("{}", '{job="$job"}').replace("[]", "[$__rate_interval]"))
        .legend_format(legend)
        .ref_id("A")
    )


def generate() -> str:
    job = dashboard.QueryVariable("job").label("Job").query("label_values(raftify_running, job)")
    board = dashboard.Dashboard("raftify").uid("raftify").refresh("30s").time("now-1h", "now")
    board.with_variable(
        dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus")
    )
    board.with_variable(job.datasource(SOURCE).refresh(VariableRefresh.ON_TIME_RANGE_CHANGED))
    for number, (title, unit, query) in enumerate([*NUMBERS, *PLOTS], 1):
        panel: stat.Panel | timeseries.Panel
        if number <= len(NUMBERS):
            panel = stat.Panel().span(4).height(4).with_target(target(query).instant())
            panel.color_mode(BigValueColorMode.NONE).reduce_options(
                ReduceDataOptions().calcs(["last"])
            )
        else:
            panel = timeseries.Panel().span(8).height(8).with_target(target(query)).min(0)
            panel.legend(VizLegendOptions().show_legend(show_legend=True))
        board.with_panel(panel.id(number).title(title).unit(unit).datasource(SOURCE))
    return JSONEncoder(sort_keys=True, indent=2).encode(board.build()) + "\n"


if __name__ == "__main__":
    FILE.write_text(generate())
