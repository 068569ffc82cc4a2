"""The groups on the pages of `Raft` and `RaftServiceClient`, for asyncio and for blocking calls."""

from __future__ import annotations

from collections.abc import Collection

GROUPED_CLASSES = ("Raft", "RaftServiceClient")
#: The members for each task, with the common ones first. A page omits those that its class lacks.
_TASKS = {
    "Start and stop": (
        "open ready run lifespan quit close wait_until_stopped bootstrap initialize handle"
    ),
    "Write": "propose propose_many",
    "Read": "read query wait_for wait_for_version read_index state_machine read_state",
    "Membership": (
        "add_learner change_membership change_config add_peers request_id join_cluster leave "
        "set_peers get_id get_peers get_cluster_view addresses"
    ),
    "Operation": (
        "metrics watch wait is_leader get_leader_id wait_for_leader on_leader_change admin"
    ),
}


def by_task(members: Collection[str]) -> dict[str, list[str]]:
    """Return the public `members` of a class for each task.

    Raises:
        ValueError: a member is in no group, so the reference would lack it.
    """
    tasks = {task: [n for n in names.split() if n in members] for task, names in _TASKS.items()}
    if missing := set(members).difference(*tasks.values()):
        raise ValueError(f"add {sorted(missing)} to a task in {__file__}")
    return tasks
