"""The interface between a fault run and the state machine under test."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Sequence
from random import Random
from typing import Any

from raftify.state_machine import AbstractStateMachine
from raftify.testing.history.history import History
from raftify.testing.history.models import Model


class Workload(ABC):
    """Defines the state machine, the operations of the clients, and the models of their results.

    An operation can be any value that the `Model` of its history accepts as input. Clients propose
    a write as the entry that `encode` returns. A read inspects a state machine in `Raft.read`.
    """

    #: Some nodes reject larger proposals, which tests this limit. Most proposals must be smaller.
    max_proposal_bytes: int = 4 << 20

    @abstractmethod
    def state_machine(self, random: Random) -> AbstractStateMachine:
        """Return a new, empty state machine.

        The nodes of a run may have different implementations, chosen by `random`, if these return
        the same results.
        """

    @abstractmethod
    def draw_write(self, random: Random, number: int) -> Any:
        """Return a random write operation. `number` is unique, and can make its value unique."""

    @abstractmethod
    def draw_read(self, random: Random) -> Any:
        """Return a random read operation, or None if the workload has no reads."""

    @abstractmethod
    def encode(self, operation: Any, number: int) -> Any:
        """Return the entry or the bytes for `operation`. Clients also propose some of the reads."""

    def decode(self, operation: Any, result: Any) -> Any:
        """Return the result of `apply` or `query` in the form of the model, by default as it is."""
        return result

    @abstractmethod
    def read(self, machine: AbstractStateMachine, operation: Any) -> Any:
        """Return the result of the read `operation` from the current state of `machine`."""

    def encode_query(self, operation: Any) -> Any:
        """Return the argument of `query` for the read `operation`.

        Returns None, the default, if the state machine has no `query`.
        """
        return None

    @abstractmethod
    def models(self, history: History) -> Sequence[tuple[Model[Any], History]]:
        """Split `history` into parts that are checked separately, each with its model."""

    def state(self, machine: AbstractStateMachine) -> object:
        """Return the value that must be equal on all nodes after recovery."""
        return machine.encode()

    def applied(self, machine: AbstractStateMachine) -> Iterable[Hashable] | None:
        """Return the numbers of all writes that `machine` has applied, in this order.

        With these numbers, the run checks that no acknowledged write is lost, no rejected write was
        applied, and no write was applied twice. Returns None, the default, to omit these checks.
        """
        return None
