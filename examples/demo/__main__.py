"""Kill the leader of a cluster while clients are writing, and check each call and each write.

No call may fail, and each write must be applied exactly once. The exit code is 0 if all checks
passed.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import signal
import sys
import tempfile
import time
from pathlib import Path

from rich.console import Console

from examples.demo.checks import Check, check_calls, check_writes
from examples.demo.node import Write
from examples.demo.report import show_checks, show_nodes, show_throughput
from examples.demo.writers import History, Writers
from examples.support.children import ChildFailed, Children
from examples.support.process_cluster import (
    STEP_TIMEOUT_SECONDS,
    ProcessCluster,
    StepTimeout,
    leader_of,
)
from raftify import create_client
from raftify.errors import RaftifyError

WRITERS = 16


class Demo:
    """The steps of the demo."""

    def __init__(self, console: Console, cluster: ProcessCluster) -> None:
        self.console = console
        self.cluster = cluster
        self.history = History()
        self.checks: list[Check] = []

    async def run(self) -> None:
        """Run all steps.

        Raises:
            StepTimeout, ChildFailed, RaftifyError, TimeoutError: a step failed.
        """
        await self.start_cluster()
        await self.write_on_each_node()
        writers = Writers(list(self.cluster.addresses.values()), self.history, count=WRITERS)
        async with asyncio.TaskGroup() as group:
            group.create_task(writers.run())
            try:
                old_leader = await self.kill_leader(writers)
                await self.restart(old_leader)
            finally:
                writers.stop()
        await self.check()

    async def start_cluster(self) -> None:
        self.console.rule("1. Start a cluster of three processes")
        states = await self.cluster.form()
        show_nodes(self.console, states, self.cluster.pids())
        self.console.print(
            "The leader replicates each write to the followers. Each election starts a new term."
        )

    async def write_on_each_node(self) -> None:
        self.console.rule("2. Write on each node, and with a client")
        for node_id, node in self.cluster.running.items():
            write_id = f"local-{node_id}"
            count = await node.call("propose", write_id)
            self.show_write(f"node {node_id}: raft.propose", write_id, count)
        async with create_client(self.cluster.addresses[3]) as client:
            count = await client.propose(Write("remote-1"))
        self.show_write("client: client.propose", "remote-1", count)
        # The chart shows only the writes of the next step.
        self.history.acknowledged_at.clear()

    def show_write(self, call: str, write_id: str, count: int) -> None:
        self.history.acknowledge(write_id, count, time.monotonic())
        times = "once" if count == 1 else f"{count} times"
        self.console.print(f"{call}({write_id.encode()!r}) was applied {times}", highlight=False)

    async def kill_leader(self, writers: Writers) -> int:
        """Kill the leader and wait for a new one. Return the id of the killed node."""
        self.console.rule(f"3. Kill the leader while {WRITERS} clients are writing")
        now = asyncio.get_running_loop().time
        await writers.wait_for_write_after(now() + 1.5, timeout=STEP_TIMEOUT_SECONDS)
        old_leader = leader_of(await self.cluster.states())
        if old_leader == 0:
            raise StepTimeout("the cluster has no leader, although no node has failed yet")
        killed_at = now()
        await self.cluster.kill(old_leader)
        await writers.wait_for_write_after(killed_at + 0.25, timeout=STEP_TIMEOUT_SECONDS)
        states = await self.cluster.until(
            "a new leader", lambda states: leader_of(states) not in (0, old_leader)
        )
        new_leader = leader_of(states)
        show_nodes(self.console, states, self.cluster.pids())
        await writers.wait_for_write_after(now() + 1.0, timeout=STEP_TIMEOUT_SECONDS)
        show_throughput(self.console, self.history, killed_at)
        gap = self.history.longest_gap_after(killed_at)
        self.console.print(
            f"Node {old_leader} was killed. [bold]Node {new_leader} is the new leader.[/]\n"
            f"No write was acknowledged for [bold]{gap:.2f} s[/].\n"
            "`propose` sent the open calls to the new leader: "
            f"[bold]{len(self.history.errors)} calls failed.[/]"
        )
        result = f"node {new_leader}, after {gap:.2f} s"
        self.checks.append(Check("a new leader was elected", result, new_leader != old_leader))
        return old_leader

    async def restart(self, node_id: int) -> None:
        self.console.rule(f"4. Restart node {node_id} while the clients continue")
        started = time.monotonic()
        states = await self.cluster.states()
        committed = max(state["committed"] for state in states.values() if state is not None)
        await self.cluster.start(node_id)
        states = await self.cluster.until(
            f"node {node_id} having applied entry {committed}",
            lambda states: node_id in states and states[node_id]["applied"] >= committed,
        )
        show_nodes(self.console, states, self.cluster.pids())
        seconds = time.monotonic() - started
        self.console.print(f"Node {node_id} received the missing writes within {seconds:.2f} s.")

    async def check(self) -> None:
        self.console.rule("5. Compare the data on the nodes with the responses to the clients")
        nodes = {i: await child.call("counts") for i, child in self.cluster.running.items()}
        self.checks += [check_calls(self.history), *check_writes(self.history, nodes)]
        codes = await self.cluster.quit()
        result = "exit codes " + ", ".join(map(str, codes.values()))
        self.checks.append(Check("all nodes stopped cleanly", result, not any(codes.values())))


async def run(console: Console, directory: Path) -> bool:
    """Run the demo. Return True if all checks passed. SIGTERM cancels it."""
    task = asyncio.current_task()
    assert task is not None
    # By default, SIGTERM would end the process without deleting the temporary directory.
    if sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    started = time.monotonic()
    async with Children() as children:
        cluster = ProcessCluster(children, directory, "examples.demo.node")
        demo = Demo(console, cluster)
        try:
            await demo.run()
        except* (StepTimeout, ChildFailed, RaftifyError, TimeoutError) as group:
            for error in group.exceptions:
                console.print(f"{type(error).__name__}: {error}", style="bold red", markup=False)
            for name, lines in cluster.log_tails().items():
                console.print(f"--- {name}", *lines, sep="\n", markup=False, highlight=False)
            demo.checks.append(
                Check("the demo was completed", "see the errors above", passed=False)
            )
    show_checks(console, demo.checks, time.monotonic() - started)
    return all(check.passed for check in demo.checks)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.demo", description=__doc__)
    parser.add_argument(
        "--keep", type=Path, metavar="DIR",
        help="store the logs in DIR and do not delete them; DIR must be new or empty",
    )  # fmt: skip
    arguments = parser.parse_args()
    if arguments.keep is not None:
        problem = create_empty_directory(arguments.keep)
        if problem:
            parser.error(f"--keep: {problem}")
    if isinstance(sys.stdout, io.TextIOWrapper):  # a pipe on Windows cannot encode the chart
        sys.stdout.reconfigure(errors="replace")
    console = Console()
    try:
        if arguments.keep is not None:
            return 0 if asyncio.run(run(console, arguments.keep.resolve())) else 1
        with tempfile.TemporaryDirectory(prefix="raftify-demo-") as directory:
            return 0 if asyncio.run(run(console, Path(directory))) else 1
    except KeyboardInterrupt:
        console.print("stopped by Ctrl-C; all node processes have exited")
        return 130
    except asyncio.CancelledError:
        console.print("stopped by SIGTERM; all node processes have exited")
        return 143


def create_empty_directory(directory: Path) -> str:
    """Create `directory` if it does not exist. Return an error message, or "" on success.

    The logs of an earlier demo cannot be used, because they contain the ports of its nodes.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            return f"{directory} is not empty"
    except FileExistsError:
        return f"{directory} is a file"
    except OSError as error:
        return f"cannot use {directory}: {error.strerror}"
    return ""


if __name__ == "__main__":
    sys.exit(main())
