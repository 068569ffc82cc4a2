"""`State` classes for the tests, and a simulated cluster that runs them."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from raftify import Config, State, command, context, query
from raftify.model.replica.replica import Replica
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from raftify.testing.simulation.cluster import SimulatedCaller
from tests.support.simulation import stop_all


class NotEnoughMoney(Exception):
    def __init__(self, account: str, *, missing: int) -> None:
        super().__init__(f"{account} lacks {missing}")
        self.missing = missing


class NoSuchAccount(NotEnoughMoney):
    pass


@dataclass
class Bank(State):
    accounts: dict[str, int] = field(default_factory=dict)

    @command
    def deposit(self, account: str, amount: int = 1) -> int:
        self.accounts[account] = self.accounts.get(account, 0) + amount
        return self.accounts[account]

    @command(raises=(NotEnoughMoney,))
    def transfer(self, source: str, target: str, amount: int) -> int:
        if source not in self.accounts:
            raise NoSuchAccount(source, missing=amount)
        if self.accounts[source] < amount:
            raise NotEnoughMoney(source, missing=amount - self.accounts[source])
        self.deposit(target, amount)
        return self.deposit(source, -amount)

    @command
    def close(self, *, account: str) -> int:
        return self.accounts.pop(account)

    @command
    def lottery(self) -> tuple[datetime, int]:
        self.accounts["winner"] = context().random.getrandbits(40)
        return context().now, context().index

    @query(raises=(KeyError,))
    def balance(self, account: str) -> int:
        return self.accounts[account]

    def undecorated(self) -> None:
        self.accounts.clear()


def started(kind: type[State]) -> Replica[Any]:
    """Return a replica that accepts commands, without a cluster."""
    replica = Replica(kind)
    replica.entry_is_from_leader = True
    replica.apply(replica.upgrade_entry())
    replica.entry_is_from_leader = False
    return replica


class Members:
    """A simulated cluster with a `Node` on each member."""

    def __init__(self, cluster: SimulatedCluster[Replica[Any]]) -> None:
        self.cluster = cluster
        self.callers = {node: SimulatedCaller(node) for node in cluster.running()}

    async def roles(self) -> list[SimulatedNode[Replica[Any]]]:
        """Return the running nodes. The leader is the first."""
        leader = await self.cluster.leader()
        return sorted(self.cluster.running(), key=lambda node: node is not leader)

    async def call(self, node: SimulatedNode[Any], method: Any, *args: Any, **kwargs: Any) -> Any:
        return await self.callers[node].run(lambda caller: caller.call(method, *args, **kwargs))

    async def read(self, node: SimulatedNode[Any], method: Callable[..., Any], *args: Any) -> Any:
        return await self.callers[node].run(lambda caller: caller.read(method, *args))

    async def restart(self, node: SimulatedNode[Any], kind: type[State] | None = None) -> None:
        if node.running:
            await node.stop()
        wanted = kind or node.machine.definition.kind
        self.cluster.make_machine = lambda: Replica(wanted)
        node.start()
        self.callers[node] = SimulatedCaller(node)

    async def state(self) -> Any:
        """Return the state, which all members must have."""
        await self.cluster.converge()
        assert [node.failure for node in self.callers if not node.running] == []
        first, *others = (node.machine.state for node in self.callers)
        assert all(other == first for other in others)
        return first


def replicated(
    kind: type[State], size: int = 3, *, invariants: bool = True, **settings: Any
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Run `async def test(members, ...)` in a simulation. An argument `seed` also seeds it."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        def run(**kwargs: Any) -> None:
            async def scenario(cluster: SimulatedCluster[Replica[Any]]) -> None:
                await cluster.start(size)
                await test(Members(cluster), **kwargs)
                await stop_all(cluster)

            simulate(
                scenario,
                machine=lambda: Replica(kind),
                config=Config(**settings),
                seed=kwargs.get("seed", 0),
                observers=[AllInvariants()] if invariants else [],
                logger=logging.getLogger("raftify"),
            )

        _, *parameters = inspect.signature(test).parameters.values()
        vars(run)["__signature__"] = inspect.Signature(parameters)
        return run

    return decorate
