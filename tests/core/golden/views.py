"""Commands of golden scripts that print the state of the cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftify.core.raw_node import describe_conf_state
from tests.core.describe import describe_entry, describe_message, describe_progress
from tests.core.golden.cluster import GoldenCluster, GoldenNode
from tests.core.network import all_entries

#: The second argument has the ids of the nodes to print. An empty list means all.
View = Callable[[GoldenCluster, list[str]], None]


def _nodes(cluster: GoldenCluster, words: list[str]) -> list[GoldenNode]:
    return [cluster.nodes[int(word)] for word in words] or list(cluster.nodes.values())


def status(cluster: GoldenCluster, words: list[str]) -> None:
    """Print the leader's progress of all members."""
    for node in _nodes(cluster, words):
        core = node.raw.raft
        for member, progress in core.tracker.progress.items():
            is_learner = member in core.tracker.conf.learners
            cluster.show(f"{member}: {describe_progress(progress, is_learner=is_learner)}")
        extra = node.raw.status()
        if extra.lead_transferee is not None:
            cluster.show(f"transferring leadership to {extra.lead_transferee}")
        if extra.uncommitted_size:
            cluster.show(f"{extra.uncommitted_size} bytes uncommitted")


def raft_state(cluster: GoldenCluster, words: list[str]) -> None:
    """Print role, term, vote, leader and commit index."""
    for node in _nodes(cluster, words):
        core = node.raw.raft
        cluster.show(
            f"{node.id}: {core.role.name} term={core.term} vote={core.vote} "
            f"leader={core.leader_id} commit={core.raft_log.committed}"
        )


def raft_log(cluster: GoldenCluster, words: list[str]) -> None:
    """Print indexes and entries of the log."""
    for node in _nodes(cluster, words):
        log = node.raw.raft.raft_log
        cluster.show(
            f"{node.id}: first={log.first_index()} last={log.last_index()} "
            f"committed={log.committed} persisted={log.persisted} applied={log.applied}"
        )
        for entry in all_entries(log):
            cluster.show(f"  {describe_entry(entry)}")


def configuration(cluster: GoldenCluster, words: list[str]) -> None:
    """Print the current membership."""
    for node in _nodes(cluster, words):
        cluster.show(f"{node.id}: {describe_conf_state(node.raw.status().conf_state)}")


def messages(cluster: GoldenCluster, words: list[str]) -> None:
    """Print the messages in flight, optionally only those to some nodes."""
    wanted = {int(word) for word in words} or set(cluster.nodes)
    for message in cluster.wire:
        if message.to in wanted:
            cluster.show(describe_message(message))


VIEWS: Final[Mapping[str, View]] = {
    "configuration": configuration,
    "messages": messages,
    "raft-log": raft_log,
    "raft-state": raft_state,
    "status": status,
}
