"""Checks and completes a configuration change before a leader proposes it.

A committed change cannot be undone if it leaves the cluster without a quorum. Example: voter 3 of
the voters 1, 2 and 3 is down, and an operator removes node 2 by mistake. The nodes 1 and 2 commit
that. Then one of two voters runs, and no further entry is committed. The functions here refuse such
changes. They have no side effects; `changes.py` calls most of them, and proposes the result.

`normalize_conf_change` applies to each change, also with `force=True`:

- It refuses to add an id that was removed or belongs to another store, or a new node of a blocked
  machine. It refuses a change that leaves no voter. It refuses the address of another member,
  unless the machine of that member joins again with a new id.
- It rewrites the change of a joining node (`Peer.is_joining`). A repeated join does not demote a
  node that is a voter by now. An earlier, unfinished join of the same machine is removed.
- It drops the addition of a voter whose `Peer.initial_role` is LEARNER. `add_learner` sends such a
  peer, and must not demote a voter.
- It fills empty fields of the peers from the membership, and returns None if nothing would change.

`force=True` skips the following four functions. A member is *active* unless the leader has had no
message from it for an election timeout.

- `check_active_quorum` refuses a removal or demotion after which the active voters are no quorum,
  unless the cluster is no worse off than before (decision "Safe removals").
- `check_learner_caught_up` refuses to promote a learner that lags, is not active, or has not
  applied the entries that were committed before the request.
- `check_machine_names` refuses a joining node if an active member has the name of its machine.
- `learners_first` returns a first change that adds the new voters only as learners.

`check_new_addresses` refuses a `set_peers` that gives one address to two running members.
`check_adds_only_itself` lets a machine that is no member request only its own addition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from raftify.core.types import ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2
from raftify.errors import ConfChangeRejected, JoinRejected, PermissionDenied
from raftify.node.loop.conf_changes import added_peers
from raftify.node.shared.peers import PeerActivity
from raftify.node.shared.queue import RawNodeView
from raftify.settings.peers import (
    InitialRole,
    Membership,
    Peer,
    check_node_id,
    check_peer,
    label_of,
)
from raftify.wire.records import encode_peers

#: A new id can be at most this far above the highest one. Lower ids count as used, so without a
#: limit one change could use up all ids.
_MAX_ID_STEP: Final = 1 << 32


def normalize_conf_change(change: ConfChangeV2, membership: Membership) -> ConfChangeV2 | None:
    """Return `change` as it is to be proposed, or None if it would have no effect.

    The result has complete peers. `_keep_voters` can drop parts of it, and `_for_joining_nodes` can
    add or drop parts.

    Raises:
        ConfChangeRejected: the change is not possible in the current membership.
        JoinRejected: the id of an added node was removed or skipped, or belongs to another store.
    """
    if not change.changes:
        return change if membership.conf_state.voters_outgoing else None
    peers = {peer.node_id: peer for peer in added_peers(change)}
    for single in change.changes:
        check_node_id(single.node_id)
        if single.change_type is not ConfChangeType.REMOVE_NODE:
            _check_added_node(single.node_id, peers.get(single.node_id), membership)
    _check_addresses(peers.values(), membership)
    change = _for_joining_nodes(_keep_voters(change, membership), peers.values(), membership)
    if not voters_after(change, membership):
        raise ConfChangeRejected(
            "the change would leave no voter: add one in the same change; to stop the last node "
            "of a cluster use `quit`"
        )
    if all(_is_already_applied(s, peers.get(s.node_id), membership) for s in change.changes):
        return None
    complete = [_merge_known_fields(peer, membership) for peer in peers.values()]
    return replace(change, context=encode_peers(complete))


def voters_after(change: ConfChangeV2, membership: Membership) -> set[int]:
    """Return the voters after `change`, when a joint configuration has been left."""
    voters = set(membership.conf_state.voters)
    for single in change.changes:
        if single.change_type is ConfChangeType.ADD_NODE:
            voters.add(single.node_id)
        else:
            voters.discard(single.node_id)
    return voters | {peer.node_id for peer in _voters_added_as_learners(change, membership)}


def _voters_added_as_learners(change: ConfChangeV2, membership: Membership) -> list[Peer]:
    """Return the peers that `change` adds with the initial role LEARNER, and that vote already.

    The initial role applies only to a new member, so these nodes remain voters. A demotion has only
    the id of the voter, or a peer with the default role.
    """
    as_learners = {
        single.node_id
        for single in change.changes
        if single.change_type is ConfChangeType.ADD_LEARNER_NODE
        and single.node_id in membership.conf_state.voters
    }
    return [
        peer
        for peer in added_peers(change)
        if peer.node_id in as_learners and peer.initial_role is InitialRole.LEARNER
    ]


def _keep_voters(change: ConfChangeV2, membership: Membership) -> ConfChangeV2:
    """Return `change` without the additions of `_voters_added_as_learners`.

    Raises:
        ConfChangeRejected: a voter has another address or other metadata than in `change`. The
            caller probably means a new node, and has given it an id that is in use.
    """
    kept = {peer.node_id: peer for peer in _voters_added_as_learners(change, membership)}
    for node_id, peer in kept.items():
        known = membership.peers[node_id]
        is_same = peer.address == known.address and peer.metadata in (b"", known.metadata)
        if not is_same and not peer.is_joining:
            raise ConfChangeRejected(
                f"{label_of(membership, node_id, with_address=True)} is a voter already, with "
                "another address or other metadata: give a new node a new id, or change the "
                "address with set_peers"
            )
    return replace(change, changes=tuple(s for s in change.changes if s.node_id not in kept))


def _check_added_node(node_id: int, peer: Peer | None, membership: Membership) -> None:
    """Raise an error unless `node_id` may be added, or may get another role."""
    if membership.was_removed(node_id):
        raise JoinRejected(
            f"id {node_id} was removed from this cluster, or was skipped when a higher id was "
            f"added. The ids up to {membership.max_id} are never used again: use a higher id, or "
            "request one with Raft.request_id, and start with an empty log directory"
        )
    known = membership.peers.get(node_id)
    if known is None:
        if peer is None or not peer.address:
            raise ConfChangeRejected(
                f"the change contains no address for node {node_id}: add the node to its peers"
            )
        if node_id > membership.max_id + _MAX_ID_STEP:
            raise ConfChangeRejected(
                f"id {node_id} is more than 2**32 above the highest id of this cluster, and lower "
                f"ids could not be used afterwards: use id {membership.max_id + 1}"
            )
        if peer.machine_name in membership.blocked_names:
            raise JoinRejected(
                f"the machine {peer.machine_name!r} is blocked in this cluster; an administrator "
                "can undo this with `raftify-cli member unblock`"
            )
        return
    if peer is not None and peer.store_id and known.store_id not in ("", peer.store_id):
        raise JoinRejected(
            f"node {node_id} is a member already, with another store. If its disk was lost, remove "
            f"node {node_id} from the cluster and join again with a new id"
        )


def check_adds_only_itself(name: str, change: ConfChangeV2, membership: Membership) -> None:
    """Raise PermissionDenied unless `change` only adds one node of the machine `name`."""
    peers = added_peers(change)
    if len(change.changes) == len(peers) == 1:
        single, peer = change.changes[0], peers[0]
        known = membership.peers.get(peer.node_id)
        # An administrator may have added the node already, without knowing its name and its store.
        is_free = known is None or not (known.name or known.store_id)
        if (
            is_free
            and peer.store_id
            and (peer.node_id, peer.name) == (single.node_id, name)
            and single.change_type is not ConfChangeType.REMOVE_NODE
            and change.transition is ConfChangeTransition.AUTO
        ):
            return
    raise PermissionDenied(
        f"the machine {name!r} is not a member, so it can only add itself: other changes need the "
        "certificate of an administrator"
    )


def _check_addresses(peers: Iterable[Peer], membership: Membership) -> None:
    """Raise an error if one of `peers` is invalid, or has the address of another node.

    A joining node may have the address of an earlier id of its machine.
    """
    owners = {p.address: p.node_id for p in membership.peers.values()}
    for peer in peers:
        check_peer(peer)
        owner = owners.setdefault(peer.address, peer.node_id)
        # A machine that lost its disk joins with a new id. Its old id is removed later.
        is_replacement = (
            peer.is_joining
            and owner in membership.peers
            and membership.peers[owner].machine_name == peer.machine_name
        )
        if owner != peer.node_id and not is_replacement:
            raise ConfChangeRejected(
                f"node {peer.node_id} cannot use the address {peer.address}: node {owner} has it"
            )


def check_new_addresses(
    moved: Sequence[Peer], membership: Membership, is_inactive: Callable[[int], bool]
) -> None:
    """Raise ConfChangeRejected if an address occurs twice, or an active member keeps it.

    The address of an inactive member is allowed, because another machine may have received it. A
    peer with its store id is the node's report about itself, so that node listens on the address.
    """
    moved_ids = {peer.node_id for peer in moved}
    owners = {
        peer.address: peer.node_id
        for peer in membership.peers.values()
        if peer.node_id not in moved_ids and not is_inactive(peer.node_id)
    }
    for peer in moved:
        owner = owners.setdefault(peer.address, peer.node_id)
        if owner != peer.node_id and not peer.store_id:
            raise ConfChangeRejected(
                f"node {peer.node_id} cannot use the address {peer.address}: node {owner} has it. "
                "To exchange addresses, change both in one call"
            )


def _for_joining_nodes(
    change: ConfChangeV2, added: Iterable[Peer], membership: Membership
) -> ConfChangeV2:
    """Adapt a change that adds nodes with `Peer.is_joining`.

    A node asks to join as a learner. If it repeats this request after its promotion, it must not be
    demoted, so that part is dropped. A learner that did not finish joining is removed if its
    machine joins again with a new id.
    """
    joining = {peer.node_id: peer.machine_name for peer in added if peer.is_joining}
    if not joining:
        return change
    voters = membership.conf_state.voters
    changes = [s for s in change.changes if not (s.node_id in joining and s.node_id in voters)]
    changes += [
        ConfChangeSingle(ConfChangeType.REMOVE_NODE, peer.node_id)
        for peer in membership.peers.values()
        if peer.is_joining and peer.machine_name in joining.values() and peer.node_id not in joining
    ]
    return replace(change, changes=tuple(changes))


def learners_first(change: ConfChangeV2, membership: Membership) -> ConfChangeV2 | None:
    """Return a change that adds the new voters of `change` as learners; None if there are none.

    The learners get `Peer.is_joining`, so that `JoiningMembers` promotes them. If `change` requests
    a joint configuration, they do not get it, because `change` itself must promote them.
    """
    is_joining = change.transition is ConfChangeTransition.AUTO
    new = {
        single.node_id
        for single in change.changes
        if single.change_type is ConfChangeType.ADD_NODE
        and (
            not membership.is_member(single.node_id) or membership.peers[single.node_id].is_joining
        )
    }
    peers = [
        replace(peer, is_joining=is_joining, initial_role=InitialRole.VOTER)
        for peer in added_peers(change)
        if peer.node_id in new
    ]
    singles = (ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, i) for i in sorted(new))
    return ConfChangeV2(changes=tuple(singles), context=encode_peers(peers)) if new else None


def check_machine_names(
    change: ConfChangeV2, membership: Membership, is_inactive: Callable[[int], bool]
) -> None:
    """Reject a joining node if another machine uses its name.

    Raises:
        JoinRejected: an active member has the name.
    """
    for peer in added_peers(change):
        for other in membership.peers.values():
            if (
                peer.is_joining
                and other.node_id != peer.node_id
                and other.machine_name == peer.machine_name
                and not is_inactive(other.node_id)
            ):
                raise JoinRejected(
                    f"two machines use the name {peer.machine_name!r}: node {other.node_id} at "
                    f"{other.address} is active. Give each machine its own `name` and address, and "
                    "with TLS its own certificate"
                )


def _is_already_applied(
    single: ConfChangeSingle, peer: Peer | None, membership: Membership
) -> bool:
    """Return True if `single` would change neither the role of its node nor its `Peer`."""
    conf = membership.conf_state
    if conf.voters_outgoing:
        return False
    match single.change_type:
        case ConfChangeType.REMOVE_NODE:
            return not membership.is_member(single.node_id)
        case ConfChangeType.ADD_NODE:
            has_role = single.node_id in conf.voters
        case ConfChangeType.ADD_LEARNER_NODE:
            has_role = single.node_id in conf.learners
    known = membership.peers.get(single.node_id)
    return has_role and (peer is None or _merge_known_fields(peer, membership) == known)


def _merge_known_fields(peer: Peer, membership: Membership) -> Peer:
    """Return `peer`, with empty fields taken from the membership."""
    if not peer.is_joining:
        # The membership keeps the initial role only during a join.
        peer = replace(peer, initial_role=InitialRole.VOTER)
    known = membership.peers.get(peer.node_id)
    if known is None:
        return peer
    return replace(
        peer,
        store_id=peer.store_id or known.store_id,
        name=peer.name or known.name,
        peer_address=peer.peer_address
        or (known.peer_address if peer.address == known.address else ""),
        metadata=peer.metadata or known.metadata,
    )


def check_learner_caught_up(
    change: ConfChangeV2,
    membership: Membership,
    raw: RawNodeView,
    activity: PeerActivity,
    *,
    max_lag: int,
    must_apply: int,
) -> None:
    """Reject the promotion of a learner that lags behind: commits could have to wait for it.

    A learner that has the log can still fail when it applies the log. As a voter, it would then be
    missing in the quorum.

    Raises:
        ConfChangeRejected: a learner does not respond to this leader, has not applied the entry
            `must_apply`, or lacks more than `max_lag` committed entries.
    """
    learners = membership.conf_state.learners
    for single in change.changes:
        progress = raw.progress(single.node_id)
        is_voter = single.change_type is ConfChangeType.ADD_NODE
        if not is_voter or single.node_id not in learners or progress is None:
            continue
        lag = raw.committed - progress.matched
        if lag > max_lag:
            raise ConfChangeRejected(
                f"the learner {label_of(membership, single.node_id)} is {lag} entries behind, more "
                f"than Config.learner_max_lag ({max_lag}): wait until it has caught up "
                "(add_learner does), or use force=True"
            )
    for node_id in unready_learners(change, membership, raw, activity, must_apply):
        problem, advice = "does not respond", "that the address is correct"
        if _responds(node_id, raw, activity):
            problem = "has not applied its log"
            advice = "that its log shows no error"
        raise ConfChangeRejected(
            f"the learner {label_of(membership, node_id, with_address=True)} {problem}, so it "
            f"cannot become a voter: check that it is running and {advice}, or use force=True"
        )


def unready_learners(
    change: ConfChangeV2,
    membership: Membership,
    raw: RawNodeView,
    activity: PeerActivity,
    index: int,
) -> list[int]:
    """Return the learners that `change` promotes, unless they respond and have applied `index`."""
    promoted = [s.node_id for s in change.changes if s.change_type is ConfChangeType.ADD_NODE]
    learners = [i for i in promoted if i in membership.conf_state.learners]
    return [
        i for i in learners if not (_responds(i, raw, activity) and activity.has_applied(i, index))
    ]


def _responds(node_id: int, raw: RawNodeView, activity: PeerActivity) -> bool:
    """Return True if a member has acknowledged entries to this leader, and is active."""
    progress = raw.progress(node_id)
    return progress is not None and progress.matched > 0 and not activity.is_inactive(node_id)


def check_active_quorum(
    change: ConfChangeV2, membership: Membership, is_inactive: Callable[[int], bool]
) -> None:
    """Reject the removal of voters if the remaining active voters could not form a quorum.

    A change that does not make the situation worse is accepted, for example the removal of an
    inactive voter. New members count as active (decision "Safe removals").

    Raises:
        ConfChangeRejected: the cluster could not commit after the change.
    """
    before = set(membership.conf_state.voters)
    after = voters_after(change, membership)
    if before <= after or not after:
        return
    inactive = {i for i in before | after if membership.is_member(i) and is_inactive(i)}
    spare = _spare_voters(after, inactive)
    if spare >= 0 or spare >= _spare_voters(before, inactive):
        return
    missing = sorted(after & inactive)
    removed, voters, silent = (_nodes(membership, ids) for ids in (before - after, after, missing))
    raise ConfChangeRejected(
        f"without {removed} the voters would be {voters}, but "
        f"{silent} {'was' if len(missing) == 1 else 'were'} inactive for an election "
        f"timeout, and {len(after) - len(missing)} of {len(after)} voters cannot commit. Start or "
        f"remove {silent} first, or use force=True"
    )


def _spare_voters(voters: set[int], inactive: set[int]) -> int:
    """Return the number of active voters beyond a quorum; negative if there is no quorum."""
    return len(voters - inactive) - (len(voters) // 2 + 1)


def _nodes(membership: Membership, ids: Iterable[int]) -> str:
    """Return the labels of the nodes `ids` as a list in English: "a, b and c"."""
    *others, last = (label_of(membership, i) for i in sorted(ids))
    return f"{', '.join(others)} and {last}" if others else last
