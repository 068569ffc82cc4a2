"""The base classes for the state machine of an `Extension`. Private, like that class.

The node reads and sets their attributes at several places. For example, it must not acknowledge a
write while `PersistentStateMachine.damage` is set. So these classes belong to the framework,
although a usual state machine has neither of them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from types import MappingProxyType

from raftify.state_machine import AbstractStateMachine, StreamingStateMachine


class ExtensionAttributes:
    """A further base class for a state machine that selects an `Extension`.

    The node sets the attributes `entry_*`, and the state machine sets the others.

    Attributes:
        entry_recoveries: how often the data was recovered or restored into a new cluster, up to
            the entry that `apply` receives.
        entry_is_from_leader: True if the leader's extension has appended the entry that `apply`
            receives, with `LEADER_HEADER` or `RESERVE_HEADER`. Clients cannot do this.
        proposal_refusal: if it is not empty, the leader appends only the entries of its extension.
            Each proposal raises RejectEntry with this text. Set it before the node is created.
        program_version: up to 256 bytes that identify the release of the program. Set it before the
            node is created. The leader prefers a successor with its own version.
        program_names: the name of the program, and then those of the programs that it extends.
            Set them before the node is created. The add-on's client checks them.
        lacks_isolation: True if the node's process runs code of an application that could run in
            child processes. `CrashGuard` depends on it.
        name_in_errors: replaces the name of this class in error messages, for example if it wraps
            another class.
        reported_counts: up to 1,024 integers for `NodeReport.counts`, by name. They must not be
            negative. To change them, assign another mapping, because the node reads it on another
            thread.
    """

    entry_recoveries: int = 0
    entry_is_from_leader: bool = False
    proposal_refusal: str = ""
    program_version: bytes = b""
    program_names: tuple[str, ...] = ()
    lacks_isolation: bool = False
    name_in_errors: str = ""
    reported_counts: Mapping[str, int] = MappingProxyType({})

    def extension_type(self) -> type | None:
        """Return the subclass of `Extension` that the node creates, or None for that class."""
        return None


def extension_attributes(machine: AbstractStateMachine) -> ExtensionAttributes:
    """Return `machine` if it has that base class, and otherwise an object with the defaults."""
    return machine if isinstance(machine, ExtensionAttributes) else ExtensionAttributes()


class PersistentStateMachine(StreamingStateMachine, ExtensionAttributes):
    """A state machine that keeps a large state in its own files, and writes them without syncs.

    The node uses the files again only after a clean stop, and then it replays no entry. After a
    crash, or if they belong to another log, it builds the state from its snapshot and its log. A
    state machine whose files survive a crash can implement `applied_index` instead.

    - A snapshot is due only when the log since the last one is larger than `size_bytes`. The
      storage quota keeps space for two snapshots and a second copy of the state.
    - If `apply`, `read_snapshot` or `reset` raises StorageFull, it must have changed nothing. The
      node repeats the call until there is space, and skips no entry.
    - If a method finds damaged data, it sets `damage` and raises StorageCorrupted. The node then
      builds the state again, and takes no snapshot meanwhile.
    - The node cannot check the files, because it does not know them. So `close` stores a checksum
      of the files and of the checkpoint, and `resume` verifies it. Otherwise a flipped bit can
      reach the other members in a snapshot.

    All methods are plain functions, and run on the state machine's thread.
    """

    #: The current size of the state on the disk, in bytes. The state machine keeps it up to date.
    size_bytes: int = 0
    #: Why the state is wrong, or "". Any thread can set it. The node also sets it if the digest
    #: differs from that of the majority. The node clears it when it has built the state again.
    #: If a background thread can find damage in the new files before that, use a property that
    #: still returns this damage afterwards. The node then builds the state once more.
    damage: str = ""
    #: The message of the StorageFull after which the node waits for space, or "". The node sets it.
    lack_of_space: str = ""
    #: True from a comparison that has found a difference until the repair. The node sets it. Code
    #: that reads the state outside of a query must then wait with `Raft.read_index`.
    is_wrong: bool = False
    #: For a program that computes its entries on the leader: a few bytes that identify the last
    #: entry that has changed the state. They must sort in the order of these entries. A new leader
    #: then gives no read index, and so does not call `on_leader_change`, until it has compared its
    #: position with those of the other voters. A follower that has loaded its state compares with
    #: the leader before its first linearizable read. b"" turns these checks off.
    position: bytes = b""
    #: `apply` sets it to `entry_index` before it rejects an entry that the leader cannot have
    #: computed on this state. The node then holds its reads, and the members compare `position`.
    disputed_index: int = 0

    @property
    def is_usable(self) -> bool:
        """False while the state is damaged or waits for space."""
        return not (self.damage or self.lack_of_space)

    @property
    def can_lead(self) -> bool:
        """False while this member could not serve as the leader. By default, `is_usable`.

        A leader then transfers its role to a voter that can lead. The node reads this property on
        its event loop at each tick.
        """
        return self.is_usable

    @abstractmethod
    def read_checkpoint(self) -> bytes | None:
        """Return the bytes that `close` has stored, or None. Do not open the state's files.

        This is the first call at a start. `resume` follows if the checkpoint matches the cluster,
        the node and its log. Otherwise `reset` follows.
        """

    @abstractmethod
    def resume(self) -> None:
        """Verify the files, delete the checkpoint, sync the deletion, and then open the files.

        Raises:
            StorageCorrupted: the files are not as `close` has left them. `reset` follows.
        """

    @abstractmethod
    def reset(self) -> None:
        """Delete the checkpoint and the files without opening them, and create an empty state."""

    @abstractmethod
    def close(self, checkpoint: bytes | None) -> None:
        """Close the files. If there is a `checkpoint`, sync them, and after that store it."""

    def check_files(self) -> None:
        """Set `damage` if another program has deleted or replaced the files.

        This method is optional. A node with a log directory calls it every few seconds.
        """

    @property
    def needs_clean_up(self) -> bool:
        """True while `clean_up` has work. The node reads it on its event loop at each tick."""
        return False

    def clean_up(self) -> None:
        """Do a short step of the work that `apply` has postponed, such as freeing deleted data.

        This method is optional. The node calls it between the other calls while `needs_clean_up`
        is True, also while `apply` waits for space. It must not change the state that queries,
        snapshots and digests see, because each member calls it at other times.

        Raises:
            StorageError: the step has failed. The node tries again at its next tick.
        """

    def start_digest(self) -> Callable[[], bytes]:
        """Fix the current state in a short time, and return a function that computes its digest.

        This method is optional, and replaces `digest`. The function runs on another thread while
        `apply` continues. The longer the function takes, the more rarely the members compare their
        digests. A member that differs from the majority installs the leader's snapshot.
        """
        raise NotImplementedError(f"{type(self).__name__} has no start_digest method")
