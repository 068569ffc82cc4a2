"""The state machine for the tests of the cluster's time."""

from dataclasses import dataclass, field

from raftify import DataclassStateMachine
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START

YEAR = 365 * 86_400


@dataclass
class Diary(DataclassStateMachine):
    """Records the time and random values of each entry. b"fail" fails after it has taken them."""

    lines: list[str] = field(default_factory=list)

    def apply(self, data):
        self.lines.append(f"{self.now.timestamp()} {self.uuid4()} {self.random.gauss()}")
        if data == b"fail":
            raise KeyError(data)
        return self.lines[-1].encode()

    def query(self, data):
        return str(self.now.timestamp() if data == b"now" else self.uuid4()).encode()


def time_of(line):
    """Return the time in a line of `Diary`, as a time of the simulation."""
    return float(line.split()[0]) - WALL_CLOCK_START


async def time_error(cluster, target):
    """Propose an entry, and return the seconds by which its time is ahead."""
    return time_of(await target.propose(b"x", timeout=30)) - cluster.now


async def lines_of(cluster):
    """Return the lines in the state, which must be equal on all running members."""
    await cluster.converge()
    first, *others = (node.machine.lines for node in cluster.running())
    assert all(other == first for other in others)
    return first


def clock_problems(node):
    return [each for each in node.raft.metrics().problems if each.kind == "clock"]
