"""`member can-stop` and `member replace`: does the cluster work without some of its members?"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from raftify.cli.format import Decoders
from raftify.cli.options import (
    Commands,
    add_address,
    add_command,
    find_ids,
    open_client,
    open_poller,
    positive_seconds,
)
from raftify.cli.output import print_result, print_warning
from raftify.errors import ConfigError, Rejected
from raftify.raft.peers import Membership
from raftify.raft.wire.problem import Problem, ProblemKind
from raftify.raft.wire.report import RunningState, has_problem

if TYPE_CHECKING:
    from raftify.monitoring.cluster_status import Observations

#: The kinds of problems with which a member may not store entries, apply them, or run commands.
_FAULTS: Final = (
    ProblemKind.DISK,
    ProblemKind.STATE_MACHINE,
    ProblemKind.STORAGE_QUOTA,
    ProblemKind.SHAPE,
    ProblemKind.SHAPE_OF_DICT,
)
_CHECK_INTERVAL: Final = 0.1


def add_member_checks(members: Commands) -> None:
    can_stop = add_command(
        members,
        "can-stop",
        "check that writes continue if these members stop",
        _can_stop,
        details="A majority without them must answer, follow the leader and have caught up. The "
        "exit code is also 1 if that is unknown.",
    )
    _add_options(can_stop)
    can_stop.set_defaults(needs_all_members=True)  # for ProfileParser
    can_stop.add_argument("names", nargs="+", metavar="NAME", help="machine name or id")
    replace = add_command(
        members,
        "replace",
        "remove members when the new machines have become voters",
        _replace,
        details="Start the nodes on the new machines first.",
        changes=True,
    )
    _add_options(replace)
    replace.add_argument("--old", nargs="*", required=True, metavar="NAME", help="are removed")
    replace.add_argument("--new", nargs="+", required=True, metavar="NAME", help="must be voters")


def _add_options(parser: argparse.ArgumentParser) -> None:
    add_address(parser, timeout=5)
    parser.add_argument(
        "--wait",
        type=positive_seconds,
        metavar="SECONDS",
        help="wait at most this long until it is safe (default: --timeout)",
    )
    parser.add_argument(
        "--ignore-missing", action="store_true", help="accept names that no member has"
    )


def _ids(membership: Membership, names: Iterable[str]) -> set[int]:
    return {i for name in names for i in find_ids(name, membership)}


def _degradations(observed: Observations, node_id: int) -> list[Problem]:
    return [d for r in observed.reports().values() for d in r.degraded if d.node_id == node_id]


def _warn_of_slow_voters(observed: Observations, membership: Membership, old: set[int]) -> None:
    """Such a voter counts for the majority, but writes can wait for it after the stop."""
    for i, report in sorted(observed.reports().items()):
        if i in membership.conf_state.voters and i not in old:
            name = membership.peers[i].machine_name
            if any(found.kind is ProblemKind.EVENT_LOOP for found in _degradations(observed, i)):
                print_warning(f"{name} is starved, so writes can become slow; see `status`")
            if has_problem(report, ProblemKind.THREAD):
                print_warning(f"{name} has stuck threads, so writes can become slow; see `status`")


def _fault(observed: Observations, node_id: int, since: float, committed: int) -> str:
    """Return why a voter does not count, or "". Only evidence after the time `since` counts."""
    leader = observed.leader()
    report = observed.reports().get(node_id)
    assert leader is not None
    if report is None or observed.time_of(report) <= since:
        return "does not answer this machine"
    if report.running_state is not RunningState.RUNNING:
        return f"is {report.running_state}"
    contact = 0 if report is leader else leader.last_contact_seconds.get(node_id)
    follows = (report.leader_id, report.term) == (leader.node_id, leader.term)
    if not follows or contact is None or observed.time_of(leader) - contact <= since:
        return "has no contact with the leader"
    own = [problem for problem in report.problems if not problem.is_degradation]
    # The comparison with other members finds a hanging disk or state machine much earlier.
    for problem in (*own, *_degradations(observed, node_id)):
        if problem.kind in _FAULTS:
            return f"has a problem with its {problem.kind}"
    return "is behind" if report.applied < committed else ""


def _objection(
    observed: Observations, old: Collection[str], new: Collection[str], since: float, committed: int
) -> str:
    """Return why the cluster may not work without `old`, or "". `new` must be working voters."""
    leader = observed.leader()
    assert leader is not None
    membership = leader.membership
    conf = leader.membership.conf_state
    leaving = _ids(membership, old)
    if conf.voters_outgoing:
        return "a membership change is not finished"
    faults = {i: _fault(observed, i, since, committed) for i in conf.voters if i not in leaving}
    working = {i for i, fault in faults.items() if not fault}
    reasons = [f"{membership.peers[i].machine_name} {text}" for i, text in faults.items() if text]
    if waiting := [name for name in new if not _ids(membership, [name]) & working]:
        return "; ".join([f"not yet a working voter: {' '.join(waiting)}", *reasons])
    # A stopped voter still counts for the quorum. A removed one does not.
    needed = len(faults if new else conf.voters) // 2 + 1
    if len(working) < needed:
        return "; ".join([f"{needed} voters are needed, and {len(working)} would work", *reasons])
    return ""


async def _wait_until_safe(
    arguments: argparse.Namespace, old: Collection[str], new: Collection[str] = ()
) -> Membership:
    """Return the membership for which there is no objection. Raises Rejected after `--wait`."""
    now = asyncio.get_running_loop().time
    async with open_poller(arguments, arguments.addresses, arguments.timeout) as poller:
        await poller.status()
        observed = poller.observations
        deadline = now() + (arguments.wait or arguments.timeout)
        first = observed.leader()
        since = now()
        while True:
            await asyncio.sleep(_CHECK_INTERVAL)
            objection = "no leader answers this machine; see `status`"
            leader = observed.leader()
            if first and leader:
                objection = _objection(observed, old, new, since, first.committed)
                if not objection:
                    _warn_of_slow_voters(observed, leader.membership, _ids(leader.membership, old))
                    return leader.membership
            if now() >= deadline:
                raise Rejected(f"it is not known to be safe: {objection}")
            # The voters have --timeout seconds to apply the entries that were committed at `since`.
            if first is None or since + arguments.timeout <= now() <= deadline - arguments.timeout:
                first, since = leader, now()


def _check_members(membership: Membership, names: Iterable[str], *, ignore_missing: bool) -> None:
    if missing := " ".join(name for name in names if not _ids(membership, [name])):
        if not ignore_missing:
            raise Rejected(f"not a member: {missing}. See `member list`, or add --ignore-missing")
        print_warning(f"not a member: {missing}")


def _can_stop(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    membership = asyncio.run(_wait_until_safe(arguments, arguments.names))
    _check_members(membership, arguments.names, ignore_missing=arguments.ignore_missing)
    text = f"a majority works without {' '.join(arguments.names)}"
    print_result({"can_stop": arguments.names}, text, raw=arguments.raw)


def _replace(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    if both := {*arguments.old} & {*arguments.new}:
        raise ConfigError(f"{' '.join(sorted(both))} is in --old and in --new")

    async def replace() -> Membership:
        membership = await _wait_until_safe(arguments, arguments.old, arguments.new)
        # If all voters are named, an unknown name hides none of them: the command is repeated.
        named = _ids(membership, [*arguments.old, *arguments.new])
        ignore_missing = arguments.ignore_missing or named >= {*membership.conf_state.voters}
        _check_members(membership, arguments.old, ignore_missing=ignore_missing)
        if not (ids := _ids(membership, arguments.old)):
            return membership
        async with open_client(arguments) as client:
            timeout = max(arguments.wait or 0, arguments.timeout)
            return await client.change_config(
                remove=sorted(ids), if_index=membership.index, timeout=timeout
            )

    after = asyncio.run(replace())
    names = sorted(after.peers[i].machine_name for i in after.conf_state.voters)
    print_result({"voters": names}, f"the voters are {' '.join(names)}", raw=arguments.raw)
