"""The table of the parts of `make soak`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

_LAYER_1 = ("__init__.py", "version.py", "errors", "concurrency", "core", "raft", "testing")
#: Each part depends on these paths. A fix in an upper layer repeats only the parts that name it.
COMMON_PATHS = (
    *(f"raftify/{name}" for name in _LAYER_1),
    "raftify/messagepack.py",
    "protos",
    "pyproject.toml",
)

#: Reasons of skipped tests that no installation removes. Any other skipped test fails its part.
EXPECTED_SKIPS = (
    "B has voted",
    "add --with-perf",
    "needs lazy hints",
    "needs the `type` statement",
    "needs the syntax for type parameters",
    "pydantic 1 does not support this Python",
    "root can read everything",
    "root may read all",
    "this pydantic always adds the slash",
)


@dataclass(frozen=True)
class Part:
    """A command that runs for up to about 40 minutes on two idle cores.

    Args:
        name: `GROUP` or `GROUP/NAME`. The page "Guarantees" refers to groups.
        minutes: the expected duration on these cores.
        command: for the shell, in the top folder of the checkout.
        paths: the files and folders that the part uses, besides `COMMON_PATHS`.
        summary: a pattern for the pieces of the output that describe the result.
        unfinished_code: the exit code with which the command asks for another run.
    """

    name: str
    minutes: float
    command: str
    paths: tuple[str, ...]
    summary: str
    unfinished_code: int | None = None

    @property
    def group(self) -> str:
        return self.name.partition("/")[0]

    @property
    def runs_tests(self) -> bool:
        """False if the command does not run pytest, so that no `test_*.py` affects its result."""
        return self.summary == _PYTEST or self.name == "mutants"


_MODULE = ".venv/bin/python -m"
_PYTEST = r"\d+ (?:passed|failed|errors?)\b[\w ,]*(?= in [\d.]+s)"
_SIMULATION = r"^\d+ seeds|^faults: \d+|^failed seeds: .*"
_CHAOS = r"^\d nodes; .* minutes$|^faults: [\d,]*\d|[\d,]+ writes acknowledged|^lost writes: \d+|^linearizable: \w+|[\d,]+ power cuts|(?<=, )[\d,]+ flipped bits"  # noqa: E501 - one pattern

#: The tests run the snippets of these pages. Other pages of `docs` have the results.
_PAGES = (
    *("guides", "reference", "tutorials"),
    *("explanation/three-mistakes.md", "explanation/time.md", "internals/fault-runs.md"),
    "explanation/memory.md",
)
_SUITES = (
    *("raftify", "Makefile", "tests", "examples", "benchmarks", "scripts", "deploy", "README.md"),
    *(f"docs/{name}" for name in _PAGES),
)
_HELPERS = ("tests/conftest.py", "tests/support", "examples", "benchmarks")
_ROBUSTNESS = (
    *_HELPERS,
    "raftify",
    "tests/robustness/process_metrics.py",
    "tests/robustness/state_machine.py",
)
#: The attacks read their limit from the page.
_ATTACKS = (*_ROBUSTNESS, "tests/robustness/attacks", "docs/explanation/memory.md")
_REAL_NODES = (*_ROBUSTNESS, "tests/robustness/chaos")
_LOAD = (*_REAL_NODES, "tests/robustness/load")
_RUNS = (*_HELPERS, "tests/robustness/simulation")
_EXTERNAL = (*_HELPERS, "raftify", "tests/external")


def _seeds(kind: str, count: int, minutes: float, paths: tuple[str, ...]) -> Iterator[Part]:
    """Divide 1,000 seeds into `count` parts. `make test` and `make sim` use lower seeds."""
    size = 1000 // count
    for first in range(1000, 2000, size):
        command = f'make sim KIND={kind} SEEDS={size} ARGS="--first {first} --quiet"'
        yield Part(f"{kind}/{first}", minutes, command, paths, _SIMULATION)


def _chaos(name: str, minutes: float, arguments: str) -> Part:
    return Part(name, minutes, f'make soak KIND=chaos ARGS="{arguments}"', _REAL_NODES, _CHAOS)


# The order is that of the runs: first the parts that find mistakes soonest.
PARTS = (
    Part("release-check", 4, "make release-check",
         ("raftify", "README.md", "scripts/release_check.sh"), "^release check passed"),
    Part("test", 15, "make test", _SUITES, _PYTEST),
    Part("test-long", 16, "scripts/other_python.sh && make test-long", _SUITES, _PYTEST),
    *_seeds("core", 1, 2, _RUNS),
    *_seeds("focused", 1, 20, _RUNS),
    *_seeds("start", 2, 18, (*_HELPERS, "tests/raft/node")),
    *_seeds("objects", 4, 15, (*_RUNS, "raftify/objects")),
    *_seeds("releases", 4, 20, (*_RUNS, "raftify/objects")),
    *_seeds("coordination", 8, 22, (*_HELPERS, "raftify/coordination", "tests/coordination")),
    *_seeds("full", 5, 20, _RUNS),
    _chaos("chaos/3", 22, "--sizes 3 --cycles 400 --power-rounds 0"),
    _chaos("chaos/5", 24, "--sizes 5 --cycles 300 --power-rounds 0"),
    _chaos("power/3", 25, "--sizes 3 --only power,flipped --power-rounds 3"),
    _chaos("power/5", 12, "--sizes 5 --only power,flipped"),
    Part("load/steady", 40, f"{_MODULE} tests.robustness.load --minutes 40", _LOAD,
         "^(?:OK|FAILED) .*"),
    Part("load/no-majority", 11, f"{_MODULE} tests.robustness.load.absent_members --minutes 10",
         _LOAD, "^first write after .*"),
    Part("bugs", 15, f"{_MODULE} tests.robustness.bugs",
         (*_HELPERS, "raftify", "tests/robustness/bugs", "tests/objects/processes/resources"),
         r"^\d+ bugs for .*"),
    Part("attacks/port", 14, f"{_MODULE} tests.robustness.attacks.port --minutes 10", _ATTACKS,
         r"^\d+ attacks, .*"),
    Part("attacks/memory", 13, f"{_MODULE} tests.robustness.attacks.memory --minutes 10", _ATTACKS,
         "^peak memory .*"),
    Part("attacks/repeated", 15,
         f"ATTACK_ROUNDS=200 {_MODULE} pytest tests/robustness/attacks -k constant_memory",
         _ATTACKS, _PYTEST),
    Part("disks/files", 8, f"{_MODULE} tests.raft.storage.soak 20",
         (*_HELPERS, "tests/raft/storage", "tests/testing/simulation"), "^failed: .*"),
    Part("disks/crashes", 11, f"{_MODULE} tests.testing.simulation.crash_sweep --seeds 15",
         (*_HELPERS, "tests/testing/simulation"), "^crashes, all survived: .*"),
    Part("disks/bit-flips", 8, f"{_MODULE} tests.robustness.bit_flips.survey",
         (*_HELPERS, "raftify", "tests/robustness/bit_flips"),
         r"^\w+: \d+ flips|^failed: \d+"),
    Part("etcd/clients", 15, "make test-external WHAT=etcd_clients", _EXTERNAL, _PYTEST),
    Part("etcd/kubernetes", 5,
         'make test-external WHAT=etcd_clients ARGS="--with-kubernetes -k kubernetes"',
         _EXTERNAL, _PYTEST),
    Part("operations", 13, "make test-external WHAT=operations",
         (*_EXTERNAL, "deploy", "scripts/generate", "docs/guides"), _PYTEST),
    *(Part(f"platforms/{cell}", 9, f"scripts/matrix.sh {cell}", _SUITES, _PYTEST)
      for cell in ("3.11-lowest", "3.12", "3.13", "3.14-newest")),
    # Not through make, which replaces each exit code by 2.
    Part("mutants", 21, f"{_MODULE} scripts.mutation.run --minutes 20",
         (*_HELPERS, "raftify", "tests", "scripts/mutation"), r"^\d+ faults: \d+ found, .* open",
         unfinished_code=3),
)  # fmt: skip
