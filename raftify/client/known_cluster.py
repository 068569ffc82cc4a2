"""KnownCluster: the cluster to which a client belongs, and its newest known membership.

An address can lead to a node of another cluster, for example after a machine was set up again. The
client must not send its calls to that node. But it must follow a recovery or a restore, which gives
the cluster a new unique id.

Invariants:

- The client belongs to the cluster of the first member that names a leader, and has the wanted
  `cluster_id` if one was given. An answer without a leader does not decide, because it can come
  from a node that has lost its disk. The client sends the name and the unique id of its cluster
  with each later call, and nodes of other clusters reject the call.
- The client changes only to a *successor* that has a leader, if a search finds no member of the
  current cluster. A successor was recovered or restored from the client's cluster, or from a common
  ancestor and with a higher term.
"""

from __future__ import annotations

from raftify.peers import ClusterView, Membership


class KnownCluster:
    """The cluster of one client. Only its methods change its attributes.

    Attributes:
        name: the `cluster_id`, or "" while any name is accepted.
        uid: the unique id, or "" until a member has named a leader.
        successor: the view of a node of a successor that the current search has found, or None.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.uid = ""
        self.membership = Membership()
        self.successor: ClusterView | None = None
        #: The highest term that a node of this cluster has reported.
        self._term = 0

    def learn_membership(self, membership: Membership) -> None:
        """Store `membership` if it is not older than the known one."""
        if membership.peers and membership.index >= self.membership.index:
            self.membership = membership

    def check_view(self, view: ClusterView) -> str:
        """Return why the node of `view` does not belong to this cluster, or "".

        If the client has no cluster yet and `view` names a leader, the cluster of `view` becomes
        the client's cluster. If that cluster is a successor, the view is kept in `successor`.
        """
        name, uid = view.cluster_id, view.membership.cluster_uid
        if self.name and name and name != self.name:
            return f"a node of cluster {name!r}, not cluster {self.name!r}"
        if self.uid and uid and uid != self.uid:
            if self._is_successor(view):
                found = filter(None, (view, self.successor))
                self.successor = max(found, key=lambda each: (each.leader_id != 0, each.term))
            return (
                f"a node of another cluster with the same name {name!r}: its unique id is {uid}, "
                f"this client uses the cluster {self.uid}"
            )
        is_news = (name and not self.name) or (uid and not self.uid)
        if is_news and view.leader_id:
            self.name = self.name or name
            self.uid = uid
            self.membership = view.membership  # the known one can be that of another cluster
        # A node without a UID can be joining a successor, and then reports the term of that one.
        if uid and self.uid:
            self._term = max(self._term, view.term)
        return ""

    def _is_successor(self, view: ClusterView) -> bool:
        """Return True if the other cluster of `view` has replaced the client's cluster.

        Example: a backup of A is restored as B, and the client follows. The backup was wrong, so
        another one is restored as C. C knows nothing of B, but has the ancestor A and a later term.
        A client of C does not go back to A or B.
        """
        ancestors = view.membership.predecessor_uids
        if self.uid in ancestors:
            return True  # the term can be lower, because `recover` removes that of an attack
        is_related = not set(ancestors).isdisjoint(self.membership.predecessor_uids)
        return is_related and view.term > self._term

    def forget_successor(self) -> None:
        self.successor = None

    def follow_successor(self) -> bool:
        """Change to the successor, if one has a leader. Return True after a change.

        The client asks only addresses that it uses already. At another address there could be a
        copy, which an operator started for a test. The client also waits until the new cluster has
        a leader, because the old cluster can continue until then, and the client cannot go back.
        """
        if self.successor is None or not self.successor.leader_id:
            return False
        self.membership = self.successor.membership
        self.uid = self.membership.cluster_uid
        self._term = self.successor.term
        self.successor = None
        return True
