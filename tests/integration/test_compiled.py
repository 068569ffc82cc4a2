"""The selection of compiled modules, and their equivalence to the pure ones (decision 26)."""

from __future__ import annotations

import copy
import dataclasses
import os
import pickle
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Any

import pytest

from raftify import ConfChangeSingle, ConfChangeType, ConfChangeV2, Config, Entry, Message
from raftify.compiled import COMPILED_DIR_VARIABLE, PURE_PYTHON_VARIABLE
from raftify.core.types import NO_LIMIT, HardState, RaftState, Snapshot
from raftify.testing.fault_injection.kv_store import Store
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.wire import framing
from scripts.compile_modules import ROOT, compiled_files

BUILD = os.environ.get(COMPILED_DIR_VARIABLE, "")
needs_build = pytest.mark.skipif(not BUILD, reason="needs `make test-compiled`")

MODULES = [name.removesuffix(".py").replace("/", ".") for name in compiled_files()]
ARE_COMPILED = f"""
import {", ".join(MODULES)}
print(*set(map(raftify.compiled.is_compiled, {MODULES})))
"""


def output(code: str, cwd: Path = ROOT, **variables: str) -> str:
    """Run `code` in a new interpreter, which imports raftify from `cwd`."""
    result = subprocess.run(
        [sys.executable, "-c", code],
        cwd=cwd,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


@needs_build
def test_subprocesses_use_the_selected_modules() -> None:
    assert output(ARE_COMPILED) == "True"
    assert output(ARE_COMPILED, RAFTIFY_PURE_PYTHON="1") == "False"
    assert output(ARE_COMPILED, RAFTIFY_COMPILED_DIR="") == "False"


@needs_build
@pytest.mark.parametrize(("pure", "expected"), [("", "True"), ("0", "True"), ("1", "False")])
def test_selection_in_an_installed_package(tmp_path: Path, pure: str, expected: str) -> None:
    for root in (Path(BUILD), ROOT):
        shutil.copytree(root / "raftify", tmp_path / "raftify", dirs_exist_ok=True)
    found = output(ARE_COMPILED, tmp_path, RAFTIFY_COMPILED_DIR="", RAFTIFY_PURE_PYTHON=pure)
    assert found == expected


@needs_build
@pytest.mark.parametrize("name", ["raftify/core/log.py", "raftify/errors.py"])
def test_a_stale_build_is_rejected(tmp_path: Path, name: str) -> None:
    shutil.copytree(ROOT / "raftify", tmp_path / "raftify")
    (tmp_path / name).write_text((ROOT / name).read_text() + "\n")
    with pytest.raises(AssertionError, match=f"ImportError: {name} has changed"):
        output("import raftify", tmp_path)


def test_a_missing_build_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="has no modules for this interpreter"):
        output("import raftify", RAFTIFY_COMPILED_DIR=str(tmp_path), RAFTIFY_PURE_PYTHON="")


def test_the_checkout_has_no_extension_modules() -> None:
    """Python would prefer them to the sources."""
    assert not list((ROOT / "raftify").rglob(f"*{EXTENSION_SUFFIXES[-1]}"))


@needs_build
@pytest.mark.timeout(300)
@pytest.mark.parametrize("program", ["full_run", "lifecycle_run"])
def test_simulation_digests_are_equal(program: str) -> None:
    code = f"""
from tests.simulation.{program} import run_seed
for seed in range(8):
    report = run_seed(seed)
    assert not report.error, report.error
    print(report.digest)
"""
    digests = output(code).split()
    assert len(set(digests)) == 8
    assert digests == output(code, RAFTIFY_PURE_PYTHON="1").split()


def test_the_variables_are_not_settings() -> None:
    environment = {PURE_PYTHON_VARIABLE: "1", COMPILED_DIR_VARIABLE: "build"}
    assert Config.load(environment=environment) == Config.load(environment={})


@pytest.mark.parametrize(
    "value",
    [
        Entry(term=NO_LIMIT, data=b"x"),
        Message(to=1, entries=[Entry(index=2)], snapshot=Snapshot(b"x")),
        RaftState(HardState(1, 2, 3)),
    ],
)
def test_values_can_be_copied(value: Any) -> None:
    assert copy.copy(value) == copy.deepcopy(value) == dataclasses.replace(value) == value
    assert pickle.loads(pickle.dumps(value)) == value


@pytest.mark.parametrize("kind", [Entry, Message])
def test_constructors_match_the_fields(kind: Any) -> None:
    """These classes define `__init__`. It must have the order and the defaults of the fields."""
    values = []
    for number, field in enumerate(dataclasses.fields(kind), 1):
        factory = field.default_factory
        default = field.default if factory is dataclasses.MISSING else factory()
        assert getattr(kind(), field.name) == default
        values.append(type(default)(number) if isinstance(default, int | bytes) else default)
    assert dataclasses.astuple(kind(*values)) == tuple(values)


@pytest.mark.parametrize("number", [2**62, 2**63, NO_LIMIT])
def test_large_integers_and_subclasses_of_bytes_are_encoded(number: int) -> None:
    class Payload(bytes):
        pass

    entry = Entry(term=number, index=number, data=Payload(b"x"))
    messages = [Message(to=number, term=number, entries=[entry])]
    assert framing.unpack_batch(framing.pack_batch(messages)) == messages


def test_a_membership_change_accepts_a_list() -> None:
    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        follower = next(node for node in cluster.running() if node is not leader)
        changes: Any = [ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, follower.id)]
        membership = await leader.raft.change_config(ConfChangeV2(changes=changes))
        assert follower.id in membership.conf_state.learners

    simulate(scenario, machine=Store, seed=1)
