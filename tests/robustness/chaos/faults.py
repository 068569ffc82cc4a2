"""All faults by name."""

from __future__ import annotations

from tests.robustness.chaos import disk_faults, network_faults, process_faults
from tests.robustness.chaos.context import Fault

#: The fault whose number is `--cycles`. The others are less frequent.
KILL = "kill"
#: The fault that needs a state in SQLite.
DAMAGED_PAGE = "damaged page"

FAULTS: dict[str, Fault] = {
    KILL: process_faults.kill,
    "kill all": process_faults.kill_all,
    "repeated kill": process_faults.kill_repeatedly,
    "kill during partition": process_faults.kill_during_partition,
    "kill during join": process_faults.kill_during_join,
    "freeze leader": process_faults.freeze_leader,
    "freeze others": process_faults.freeze_others,
    "partition": network_faults.partition,
    "one-way: leader cannot send": network_faults.one_way_out,
    "one-way: leader cannot receive": network_faults.one_way_in,
    "partial partition": network_faults.partial,
    "flapping links": network_faults.flapping,
    "slow links": network_faults.slow_links,
    "connection resets": network_faults.resets,
    "disk full": disk_faults.disk_full,
    "map full": disk_faults.map_full,
    DAMAGED_PAGE: disk_faults.damaged_page,
    "disk stalled": disk_faults.disk_stalled,
    "disk frozen": disk_faults.disk_frozen,
    "rolling restart": process_faults.rolling_restart,
    "replace all machines": process_faults.replace_all,
}
