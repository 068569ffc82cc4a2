"""Applying committed membership changes (thesis chapter 4)."""

from __future__ import annotations

from raftify.core.confchange import Changer
from raftify.core.confchange_codec import enter_joint, leave_joint
from raftify.core.raft_core import RaftCore
from raftify.core.read_index import recheck_acks_after_conf_change
from raftify.core.replication import bcast_append, maybe_commit, maybe_send_append
from raftify.core.types import INVALID_ID, ConfChangeV2, ConfState, Role


def apply_conf_change(core: RaftCore, change: ConfChangeV2) -> ConfState:
    """Apply `change` and return the new configuration.

    Raises:
        ConfChangeRejected: the change is invalid in the current configuration. Nothing is changed.
    """
    changer = Changer(core.tracker)
    auto_leave = enter_joint(change)
    if leave_joint(change):
        conf, changes = changer.leave_joint()
    elif auto_leave is not None:
        conf, changes = changer.enter_joint(change.changes, auto_leave=auto_leave)
    else:
        conf, changes = changer.simple(change.changes)
    core.tracker.apply_conf(conf, changes, core.raft_log.last_index())
    return post_conf_change(core)


def post_conf_change(core: RaftCore) -> ConfState:
    """Update the state of this node after a change of the configuration, and return the latter."""
    conf = core.tracker.conf
    conf_state = conf.to_conf_state()
    core.promotable = core.id in conf.voters
    if core.role is not Role.LEADER:
        return conf_state
    if not core.promotable:
        # This leader was removed or demoted. It stays leader during a joint configuration, in which
        # the outgoing half still contains it, in order to complete the change (cockroach#105578,
        # etcd-io/raft#79). In raft-rs it never steps down, and prevents the election of a new
        # leader.
        core.become_follower(core.term, INVALID_ID)
        return conf_state
    if maybe_commit(core):
        # The new quorum can be smaller, so more entries may be committed.
        bcast_append(core)
    else:
        # Send entries to new members immediately, not with the next heartbeat.
        for node_id, progress in core.tracker.progress.items():
            if node_id != core.id:
                maybe_send_append(core, node_id, progress, allow_empty=False)
    recheck_acks_after_conf_change(core)
    if core.lead_transferee is not None and core.lead_transferee not in conf.voters:
        core.abort_leader_transfer()
    return conf_state
