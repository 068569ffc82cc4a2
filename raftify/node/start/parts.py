"""ClusterParts: creates the parts of this folder."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from raftify.errors import RaftifyError
from raftify.features.quota import StorageQuota
from raftify.node.apply.approvals import ApprovalExchange
from raftify.node.loop.parts import LoopParts
from raftify.node.members.changes import JoiningMembers, MembershipChanger
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.own_membership import OwnMembership
from raftify.node.members.removal import VoterRemoval
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.node.start.bootstrap import ClusterBootstrap
from raftify.node.start.discovery import ClusterSettings, Discovery
from raftify.node.start.split_brain import SplitBrainCheck


class ClusterParts:
    """Each part uses only the earlier ones. `on_refused(error)` stops the node."""

    def __init__(
        self,
        context: NodeContext,
        settings: ClusterSettings,
        random: Random,
        *,
        loop: LoopParts,
        exchange: ApprovalExchange,
        quota: StorageQuota,
        leader: LeaderClient,
        transfer: LeaderTransfer,
        on_refused: Callable[[RaftifyError], None],
    ) -> None:
        ready_loop = loop.ready_loop
        self.removal = VoterRemoval(context, transfer, leader, exchange)
        self.changes = MembershipChanger(context, loop.conf_changes.waiters, quota, self.removal)
        self.joining = JoiningMembers(context, self.changes)
        self.own_membership = OwnMembership(context, leader)
        self.discovery = Discovery(context, settings, random)
        split_brain = SplitBrainCheck(context, settings, self.discovery, ready_loop, on_refused)
        self.bootstrap = ClusterBootstrap(
            context,
            settings,
            ready_loop,
            self.own_membership,
            self.discovery,
            split_brain,
            on_refused,
        )
