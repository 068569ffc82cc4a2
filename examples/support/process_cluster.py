"""A cluster of three nodes on this machine, each in its own process."""

from __future__ import annotations

import argparse
import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any

import raftify
from examples.support.children import Child, Children, free_ports

NODE_IDS = (1, 2, 3)
STEP_TIMEOUT_SECONDS = 30.0

# The result of a node's `state` command: `raft.admin.inspect()` and values of the program.
NodeState = Mapping[str, Any]


class StepTimeout(Exception):
    """The cluster did not reach the expected state in time."""


class ProcessCluster:
    """Starts, stops and queries the node processes. `module` is the program of a node.

    The program calls `run_node`, and executes the commands `state` and `quit`; see
    `examples.support.children`.
    """

    def __init__(self, children: Children, directory: Path, module: str) -> None:
        self._children = children
        self._directory = directory
        self._module = module
        # A new cluster numbers its nodes in the order of their names, which are the addresses.
        addresses = sorted(f"127.0.0.1:{port}" for port in free_ports(len(NODE_IDS)))
        self.addresses = dict(zip(NODE_IDS, addresses, strict=True))
        self.running: dict[int, Child] = {}

    async def form(self) -> dict[int, NodeState | None]:
        """Start all nodes, which create a cluster, and return their states."""
        for node_id in NODE_IDS:
            await self.start(node_id)
        return await self.until("a leader", lambda states: leader_of(states) != 0)

    async def start(self, node_id: int) -> None:
        arguments = ["--raft-addr", self.addresses[node_id]]
        arguments += ["--cluster", ",".join(self.addresses.values())]
        arguments += ["--log-dir", str(self._directory / f"node-{node_id}")]
        log = self._directory / f"node-{node_id}.txt"
        self.running[node_id] = await self._children.spawn(self._module, *arguments, log=log)

    async def kill(self, node_id: int) -> None:
        await self.running.pop(node_id).kill()

    async def quit(self) -> dict[int, int]:
        """Stop all nodes and return their exit codes."""
        return {i: await self.running.pop(i).quit() for i in sorted(self.running)}

    async def states(self) -> dict[int, NodeState | None]:
        """Return the state of each node, or None for a node that is not running."""
        ids = sorted(self.running)
        states = await asyncio.gather(*(self.running[i].call("state") for i in ids))
        return {**dict.fromkeys(NODE_IDS), **dict(zip(ids, states, strict=True))}

    async def until(
        self, description: str, condition: Callable[[Mapping[int, NodeState]], bool]
    ) -> dict[int, NodeState | None]:
        """Wait until `condition` is true for the states of the running nodes. Return all states.

        Raises:
            StepTimeout: the condition was not true within 30 seconds.
            ChildFailed: a node has exited.
        """
        try:
            async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
                while True:
                    states = await self.states()
                    if condition({i: s for i, s in states.items() if s is not None}):
                        return states
                    await asyncio.sleep(0.02)
        except TimeoutError:
            raise StepTimeout(
                f"timed out after {STEP_TIMEOUT_SECONDS:g} s while waiting for {description}"
            ) from None

    def pids(self) -> dict[int, int]:
        return {i: child.pid for i, child in self.running.items()}

    def log_tails(self, lines: int = 20) -> dict[str, list[str]]:
        """Return the last lines of each node's standard error, by file name."""
        files = sorted(self._directory.glob("*.txt"))
        return {f.name: f.read_text(errors="replace").splitlines()[-lines:] for f in files}


def leader_of(states: Mapping[int, NodeState | None]) -> int:
    """Return the leader's id if all running nodes, including the leader, agree on it, else 0."""
    running = {i: state for i, state in states.items() if state is not None}
    leader_ids = {int(state["leader_id"]) for state in running.values()}
    leader_id = leader_ids.pop() if len(leader_ids) == 1 else 0
    state = running.get(leader_id)
    return leader_id if state is not None and str(state["role"]).lower() == "leader" else 0


def run_node(
    run: Callable[[str, str, str], Coroutine[None, None, None]], *, description: str | None
) -> None:
    """Run `run(raft_addr, cluster, log_dir)` with the arguments of the command line."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--raft-addr", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--log-dir", required=True)
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    raftify.tune_interpreter()
    with asyncio.Runner(loop_factory=raftify.new_event_loop) as runner:
        runner.run(run(arguments.raft_addr, arguments.cluster, arguments.log_dir))
