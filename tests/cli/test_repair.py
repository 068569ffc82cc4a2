"""The checks before a repair, and the bug report, with constructed nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from raftify.cli.main import main
from raftify.cli.repair import LoggedMember, LogSummary
from raftify.concurrency.process import format_stacks
from raftify.errors import PeerUnreachable
from raftify.settings.peers import fingerprint
from raftify.testing.simulation.loop import SimulatedLoop
from raftify.wire.report import NodeReport
from tests.cli.log_directories import ADDRESSES, create_survivor, open_storage, sample
from tests.support.reports import degraded, event, report

Nodes = dict[str, NodeReport]
Run = Callable[..., tuple[int, str]]
PEERS = {i: {"address": f"{name}:1", "name": name} for i, name in enumerate("abc", 1)}
MEMBERS = {"index": 7, "voters": [1, 2, 3], "peers": PEERS}
VOTERS = [LoggedMember(i, name, f"{name}:1") for i, name in enumerate("abc", 1)]
EMPTY = LogSummary()
HANGING, STUCK = (degraded(kind, 3) for kind in ("disk", "state machine"))


def node(i: int, **changes: object) -> Nodes:
    address = PEERS[i]["address"]
    values = {"membership": MEMBERS, "address": address, "last_contact_seconds": {2: 0, 3: 0}}
    values["cluster_fingerprint"] = fingerprint("old")
    return {address: report(i, **{"last_term": 2, **values, **changes})}


def log(i: int, **changes: Any) -> LogSummary:
    return replace(LogSummary(2, 9, 2, i, "old", voters=[VOTERS]), **changes)


HEALTHY = node(1) | node(2) | node(3)


@pytest.fixture
def run(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Run]:
    """Runs a command in virtual time. Only the given nodes answer. Keywords become LOG files."""
    monkeypatch.chdir(tmp_path)

    def run_simulated(coroutine: Coroutine[Any, Any, Any]) -> Any:
        with closing(SimulatedLoop()) as loop:
            return loop.run_until_complete(coroutine)

    def run(command: str, nodes: Nodes, **logs: LogSummary) -> tuple[int, str]:
        def connect(address: str, *_: object, **__: object) -> AsyncMock:
            def inspect(**_: object) -> NodeReport:
                if address not in nodes:
                    raise PeerUnreachable("refused")
                return replace(nodes[address])

            return AsyncMock(inspect=AsyncMock(side_effect=inspect))

        for name, summary in logs.items():
            Path(name).write_text(json.dumps(asdict(summary)))
        with patch("raftify.monitoring.poller.connect", connect):
            code = main(command.replace("LOGS", " ".join(logs)).split())
        return code, "".join(capsys.readouterr())

    with patch("asyncio.run", run_simulated):
        yield run


@pytest.mark.parametrize(
    ("nodes", "names", "message"),
    [
        (HEALTHY, "a", ""),
        (node(1) | node(2), "c", ""),
        (node(1) | node(2), "3 gone --ignore-missing", ""),
        (HEALTHY, "typo", "not a member: typo"),
        (HEALTHY, "-- --wait=5", "Write the options before `--`"),
        (HEALTHY, "b c", "2 voters are needed, and 1 would work"),
        (node(1) | node(2), "b", "c does not answer this machine"),
        ({}, "b", "no leader answers"),
        (node(2) | node(3), "a", "no leader answers"),
        (HEALTHY | node(3, applied=8), "b", "c is behind"),
        (HEALTHY | node(3, leader_id=0), "b", "c has no contact"),
        (HEALTHY | node(1, last_contact_seconds={3: 60}), "b", "c has no contact"),
        (HEALTHY | node(3, running_state="stopping"), "b", "c is stopping"),
        (HEALTHY | node(3, problems=[event("disk", 20)]), "b", "c has a problem with its disk"),
        (HEALTHY | node(1, degraded=[HANGING]), "b", "c has a problem with its disk"),
        (HEALTHY | node(3, degraded=[STUCK]), "b", "c has a problem with its state machine"),
        (HEALTHY | node(1, degraded=[HANGING]), "c", ""),
        (HEALTHY | node(3, problems=[event("program", 1)]), "b", ""),
        (HEALTHY | node(3, problems=[event("novelty", 1)]), "b", "a problem with its novelty"),
        (HEALTHY | node(3, problems=[event("novelty", 1)]), "c", ""),
        (HEALTHY | node(3, problems=[event("novelty", 1, is_warning=True)]), "b", ""),
        (node(1, problems=[event("silent member", 9, node_id=3)]) | node(2), "c", ""),
        (HEALTHY | node(1, membership=MEMBERS | {"voters": [1, 2]}), "b", "2 voters are needed"),
        (HEALTHY | node(1, membership=MEMBERS | {"voters_outgoing": [2]}), "b", "not finished"),
    ],
)
def test_can_stop(run: Run, nodes: Nodes, names: str, message: str) -> None:
    code, output = run(f"member can-stop a:1,b:1 {names}", nodes)
    assert code == bool(message)
    assert (message or "a majority works without") in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "warning"),
    [
        (node(1, degraded=[degraded("event loop", 3)]), "c is starved"),
    ],
)
def test_can_stop_warns_of_a_slow_voter_that_remains(
    run: Run, changed: Nodes, warning: str
) -> None:
    for name in "bc":
        code, output = run(f"member can-stop a:1 {name}", HEALTHY | changed)
        assert (code, f"warning: {warning}" in output) == (0, name == "b")


@pytest.mark.slow
def test_replace_removes_only_from_the_membership_that_it_has_checked(run: Run) -> None:
    client = AsyncMock()
    change = client.__aenter__.return_value.change_config
    change.return_value = HEALTHY["a:1"].membership
    with patch("raftify.cli.repair_members.open_client", return_value=client):
        for nodes, new in ((HEALTHY, "d"), (HEALTHY | node(3, applied=1), "c")):
            code, output = run(f"member replace a:1 --old b --new {new}", nodes)
            assert (code, f"not yet a working voter: {new}" in output) == (1, True)
        assert run("member replace a:1 --old b --new 2", HEALTHY)[0] == 1
        assert run("member replace a:1 --old b --new a", node(1) | node(2))[0] == 1
        for old in ("typo", "b typo"):
            code, output = run(f"member replace a:1 --old {old} --new c", HEALTHY)
            assert (code, "not a member: typo" in output) == (1, True)
        assert run("member replace a:1 --old gone --new c --ignore-missing", HEALTHY)[0] == 0
        assert run("member replace a:1 --old gone --new a b c", HEALTHY)[0] == 0
        change.assert_not_called()
        assert run("member replace a:1 --old b --new c", node(1) | node(3))[0] == 0
    change.assert_called_once_with(remove=[2], if_index=7, timeout=5)


@pytest.mark.parametrize(
    "command",
    ["replace a:1 --new c --old 2", "remove a:1 2", "change a:1 2 c", "update a:1 2=d:1"],
)
def test_a_number_that_is_an_id_and_another_name_is_rejected(run: Run, command: str) -> None:
    members = MEMBERS | {"peers": PEERS | {1: PEERS[1] | {"name": "2"}}}
    nodes = node(1, membership=members) | node(2, membership=members) | node(3, membership=members)
    opened = AsyncMock()
    opened.__aenter__.return_value.get_cluster_view.return_value = nodes["a:1"]
    with (
        patch("raftify.cli.repair_members.open_client", return_value=opened),
        patch("raftify.cli.cluster.open_client", return_value=opened),
    ):
        code, output = run(f"member {command}", nodes)
    assert (code, "2 can be 2 (node 1) at a:1 or b (node 2) at b:1" in output) == (1, True)


@pytest.mark.usefixtures("run")
def test_member_list_waits_as_long_as_its_timeout_for_problems() -> None:
    async def inspect(*, timeout: float) -> NodeReport:
        await asyncio.sleep(min(timeout, 8))
        if timeout < 8:
            raise PeerUnreachable("too slow")
        return node(1, problems=[event("disk", 20, "slow disk")])["a:1"]

    opened = AsyncMock()
    client = opened.__aenter__.return_value
    client.get_cluster_view.return_value, client.addresses = HEALTHY["a:1"], lambda: ["a:1"]
    with (
        patch("raftify.cli.cluster.open_client", return_value=opened),
        patch("raftify.monitoring.poller.connect", return_value=AsyncMock(inspect=inspect)),
    ):
        assert main(["member", "list", "a:1", "--timeout=10"]) == 1


@pytest.mark.slow
def test_recover_and_restore_use_the_default_port(run: Run) -> None:
    Path("backup").write_bytes(sample())
    assert "one:7171" in run("restore backup --data-dir data --address one --after-term 3", {})[1]
    assert "two:7171" in run("recover data --yes --address two", {})[1]


def test_a_host_without_its_port_is_not_a_missing_member(run: Run) -> None:
    members = MEMBERS | {"peers": PEERS | {2: {"address": "host:7171"}}}
    nodes = node(1, membership=members) | {"host:7171": node(2, membership=members)["b:1"]}
    code, output = run("member can-stop a:1 host --ignore-missing", nodes)
    assert (code, "2 voters are needed, and 1 would work" in output) == (1, True)


@pytest.mark.slow
def test_the_survivor_has_the_highest_term_and_then_the_highest_index(run: Run) -> None:
    five = [[*VOTERS, LoggedMember(4, "d", "d:1"), LoggedMember(5, "e:1", "e:1")]]
    a, command = log(1, node_term=8, voters=five), "survivor a:1 LOGS --lost c d e"
    assert run(command, {}, a=a, b=log(2, term=3, index=5, voters=five)) == (0, "b\n")
    assert run(command, {}, b=log(2, index=8, voters=five), a=a, c=EMPTY) == (0, "a\n")


@pytest.mark.parametrize(
    ("nodes", "logs", "message"),
    [
        (node(1, role="follower", leader_id=0), {"a": log(1, is_running=True)}, ""),
        ({}, {"a": log(1, voters=[VOTERS[:1], VOTERS])}, ""),
        ({}, {"a": log(1, is_running=True)}, "unknown whether the cluster has a leader"),
        (node(2, leader_id=3), {"a": log(1)}, "has a leader, c"),
        (node(2, leader_id=0), {"a": log(1)}, "the node at b:1 has data"),
        ({}, {"a": log(1), "b": log(2)}, "a majority has its data"),
        ({}, {"a": EMPTY, "b": log(2)}, "no log of a,"),
        ({}, {"a": log(1), "d": EMPTY}, "no log of d,"),
        ({}, {"a": log(1, learners=[LoggedMember(4, "d", "d:1")])}, "no log of d,"),
        ({}, {"a": log(1, learners=[LoggedMember(4, "d", "d:1")]), "d": log(4, index=8)}, ""),
        ({}, {"a": EMPTY}, "no machine has data"),
        ({}, {"a": log(1), "b": log(2, cluster_uid="new")}, "different clusters"),
    ],
)
def test_survivor(run: Run, nodes: Nodes, logs: dict[str, LogSummary], message: str) -> None:
    code, output = run("survivor a:1 LOGS --lost b c", nodes, **logs)
    assert (code == 1 and message in output) if message else (code, output) == (0, "a\n")


@pytest.mark.parametrize("content", ["", "0 0", "{}", "[]", '{"term": 0, "index": 0}'])
def test_a_failed_remote_command_is_not_an_empty_disk(run: Run, content: str) -> None:
    Path("b").write_text(content)
    code, output = run("survivor a:1 b LOGS --lost b c", {}, a=log(1))
    assert (code, "this log is unknown" in output) == (1, True)


def member(**changes: object) -> Nodes:
    """Return node 2 of `create_survivor`, by default without a leader and with an equal log."""
    values = {"leader_id": 0, "last_term": 3, "last_index": 7, "address": ADDRESSES[2], **changes}
    return {ADDRESSES[2]: node(2, **values)["b:1"]}


@pytest.mark.parametrize(
    ("nodes", "message"),
    [
        ({}, ""),
        (member(), ""),
        (member(last_term=2, last_index=20), ""),
        (member(last_index=0, cluster_fingerprint=""), ""),
        (member(leader_id=3), "still running at 127.0.0.1:7172, and has a leader"),
        (member(last_index=8), "127.0.0.1:7172 has a newer log"),
        (member(last_term=4, last_index=6), "127.0.0.1:7172 has a newer log"),
        (member(cluster_fingerprint="new"), "127.0.0.1:7172 belongs to another cluster"),
    ],
)
def test_recover_asks_the_members(run: Run, nodes: Nodes, message: str) -> None:
    create_survivor(Path("data").absolute())
    code, output = run("recover data --yes", nodes)
    assert (code, message in output) == (bool(message), True)
    assert ("becomes the only member" in output) == (not message)
    assert (LogSummary.of(Path("data")).cluster_uid == "old") == bool(message)
    assert run("recover data --yes --force", nodes)[0] == 0


@pytest.mark.slow
def test_recover_asks_the_members_again_after_the_confirmation(run: Run) -> None:
    create_survivor(Path("data").absolute())
    nodes: Nodes = {}
    with patch("raftify.cli.recover.confirm", lambda _: nodes.update(member(leader_id=3))):
        code, output = run("recover data", nodes)
    assert (code, "has a leader" in output) == (1, True)


RESTORE = "check-restore a:1 backup LOGS --history history --lost a b"


@pytest.mark.parametrize(
    ("nodes", "logs", "message"),
    [
        (node(2), {"a": log(1)}, "has a leader, a"),
        # Only the operator's machine cannot reach the cluster.
        ({}, {"a": log(1, is_running=True), "b": log(2), "c": log(3)}, "unknown whether"),
        ({}, {"a": log(1)}, "no answer of b c"),
        ({}, {"lost": EMPTY}, "no answer of a:1 b:1"),
        # Also, DATA_DIR is wrong.
        ({}, {"a": EMPTY, "b": EMPTY, "c": EMPTY}, "no log of a b c,"),
        # ADDR leads to a node of another cluster, which has the same id.
        (
            node(2, leader_id=0),
            {"a": log(1, cluster_uid="x"), "b": log(2, cluster_uid="x", is_running=True)},
            "the node runs on b,",
        ),
        ({}, {"a": log(1, index=6), "b": log(2, index=7)}, "log of b has entries that the backup"),
        ({}, {"a": log(1, index=6), "b": log(2, index=2, cluster_uid="x")}, "only start the nodes"),
        # `initialize` has created the cluster again, with equal members.
        ({}, {"a": log(1, index=2, random_uid="x"), "b": log(2, index=2)}, "right file needs"),
        (
            {},
            {"a": log(1, random_uid="old"), "b": log(2)},
            "index 9 in term 2, and the backup of 2027-01-15 08:00:00 UTC at index 6 in term 3",
        ),
        (node(2, leader_id=0), {"a": log(1, index=6)}, "log of b:1 has entries"),
        (
            node(2, leader_id=0),
            {"a": log(1, index=6), "b": log(2, index=6)},
            "log of b has entries",
        ),
        ({}, {"a": log(1), "b": log(1, index=6)}, "log of a has entries"),
        ({}, {"a": log(1), "b": log(2, cluster_uid="x")}, "nodes. Also, the log of a has entries"),
        (node(2), {"b": log(2), "c": EMPTY}, "has a leader, a. Also, there is no log of c"),
    ],
)
def test_a_restore_needs_force_if_it_may_discard_writes(
    run: Run, nodes: Nodes, logs: dict[str, LogSummary], message: str
) -> None:
    Path("backup").write_bytes(sample())
    Path("history").touch()
    command = "check-restore b:1 backup LOGS --history history --lost lost"
    code, output = run(command, nodes, **logs)
    assert (code, message in output) == (1, True)
    code, output = run(f"{command} --force", nodes, **logs)
    assert (code, output.split()[1], message in output) == (0, "warning:", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_leader", "is_refused"),
    [
        pytest.param(lambda now: now > 3, True, id="an election"),
        pytest.param(lambda now: now < 2, False, id="a leader that has lost its majority"),
        pytest.param(lambda now: not 4 < now < 8, True, id="an election at the timeout"),
    ],
)
def test_the_leader_must_be_absent_for_the_whole_timeout(
    run: Run, has_leader: Callable[[float], bool], is_refused: bool
) -> None:
    class Changing(dict[str, NodeReport]):
        def __getitem__(self, address: str) -> NodeReport:
            leader_id = 3 if has_leader(asyncio.get_running_loop().time()) else 0
            return replace(super().__getitem__(address), leader_id=leader_id)

    code, output = run("survivor b:1 LOGS --lost a c", Changing(node(2)), b=log(2))
    assert (code, "has a leader" in output) == (is_refused, is_refused)


class Vanishing(dict[str, NodeReport]):
    """Nodes that answer only for two seconds."""

    def __contains__(self, address: object) -> bool:
        return super().__contains__(address) and asyncio.get_running_loop().time() < 2


def test_a_node_that_stops_to_answer_still_has_its_data(run: Run) -> None:
    code, output = run("survivor b:1 LOGS --lost b c", Vanishing(node(2, leader_id=0)), a=log(1))
    assert (code, "the node at b:1 has data" in output) == (1, True)


@pytest.mark.parametrize(
    ("leader_id", "error"), [(3, "the cluster has a leader, "), (0, "does not answer")]
)
def test_a_node_that_stops_to_answer_can_have_a_leader(
    run: Run, leader_id: int, error: str
) -> None:
    nodes = Vanishing(node(2, leader_id=leader_id))
    code, output = run("survivor b:1 LOGS --lost a c", nodes, b=log(2, is_running=True))
    assert (code, error in output) == (1, True)


def test_a_longer_backup_lacks_the_entries_of_a_later_term(run: Run) -> None:
    """The backup is from the leader of term 2, which was cut off. b and c continued in term 3."""
    Path("backup").write_bytes(sample(index=20, term=2))
    Path("history").touch()
    a, b, c = log(1, index=20), log(2, term=3, index=10), log(3, term=3, index=10)
    code, output = run(RESTORE, {}, a=a, b=b, c=c)
    assert (code, "the log of b c has entries that the backup lacks" in output) == (1, True)
    # An election without a winner adds no entry.
    assert run(RESTORE, {}, a=a, b=log(2, node_term=3), c=log(3)) == (0, "3\n")


@pytest.mark.parametrize(("last_term", "code"), [(2, 0), (3, 1), (None, 1)])
def test_a_running_node_can_have_entries_of_a_later_term(
    run: Run, last_term: int | None, code: int
) -> None:
    Path("backup").write_bytes(sample(index=20, term=2))
    Path("history").touch()
    running = node(1, role="follower", leader_id=0, term=3, last_term=last_term)
    result, output = run(RESTORE, running, a=log(1), b=log(2))
    assert (result, "the log of a has entries" in output) == (code, bool(code))


@pytest.mark.slow
def test_a_restore_exceeds_all_known_terms(run: Run) -> None:
    Path("backup").write_bytes(sample(index=9))
    assert "earlier restores are unknown" in run(f"{RESTORE} --force", {}, a=EMPTY, b=EMPTY)[1]
    Path("history").touch()
    assert run(RESTORE, {}, a=EMPTY, b=EMPTY) == (0, "0\n")
    assert run(RESTORE, {}, a=log(1, node_term=10**9 + 3), b=EMPTY) == (0, "1000000003\n")
    assert run(RESTORE, {}, a=log(1, node_term=2**64 - 1), b=EMPTY) == (0, "2\n")
    waiting = node(1, role="follower", leader_id=0, term=2 * 10**9)
    assert run(RESTORE, waiting, b=EMPTY) == (0, "2000000000\n")
    Path("history").write_text(json.dumps(asdict(log(1, node_term=3 * 10**9))) + "\n")
    assert run(RESTORE, {}, a=EMPTY, b=EMPTY) == (0, "3000000000\n")


def test_the_history_can_have_blank_lines(run: Run) -> None:
    Path("backup").write_bytes(sample(index=9))
    Path("history").write_text(f"\n{json.dumps(asdict(log(1, node_term=77)))}\r\n \n\n")
    assert run(RESTORE, {}, a=EMPTY, b=EMPTY) == (0, "77\n")


def test_only_the_data_of_a_stopped_node_is_set_aside(run: Run, tmp_path: Path) -> None:
    data, command = tmp_path / "data", "set-aside data"
    code, output = run(command, {})
    assert (code, "does not exist" in output) == (1, True)
    assert run(f"{command} --ignore-missing", {}) == (0, f"{data} has no data\n")
    create_survivor(data)
    assert "not the data directory" in run("set-aside .", {})[1]
    storage = open_storage(data)
    assert "Check that this is the right machine" in run(f"{command} --force", {})[1]
    storage.close()
    line = run("recover data --last-entry --json", {})[1]
    assert LogSummary.decode(line.encode(), data) == LogSummary.of(data)
    (data / "snapshots/CONFLICT").touch()
    assert "the only copy" in run(command, {})[1]
    (data / "log.mdb").write_text("corrupted")
    assert run(f"{command} --force", {})[0] == 0
    (moved,) = tmp_path.iterdir()
    assert (moved.name[:9], (moved / "log.mdb").read_text()) == ("data.old-", "corrupted")


@pytest.mark.slow
def test_a_bug_report_has_no_user_data(run: Run) -> None:
    async def read_stacks(**_: object) -> str:
        asyncio.current_task().set_name("private")  # type: ignore[union-attr]  # it runs in one
        return format_stacks()

    problems = [event("state machine", 1, "private"), event("disk", 1, "slow disk")]
    problems += [event(kind, 1, "private") for kind in ("program", "of a newer release")]
    nodes = node(1, events=[event("election", 5)], health={"disk_seconds": 3}, degraded=[HANGING])
    nodes |= node(2, problems=problems, failure="private")

    def remote(address: str, *_: object, **__: object) -> AsyncMock:
        silent = AsyncMock(side_effect=PeerUnreachable("silent"))
        return AsyncMock(read_stacks=read_stacks if address in nodes else silent)

    with patch("raftify.cli.options.connect", remote):
        code, output = run("bug-report a:1 file", nodes)
        Path("link").symlink_to("target")
        assert (run("bug-report a:1 link", nodes)[0], Path("target").exists()) == (2, False)
    assert (code, output.startswith("Saved file\nwarning: the stacks of c:1")) == (0, True)
    assert run("bug-report a:1 file", nodes)[0] == 2
    text = Path("file").read_text()
    assert ("private" in text, "slow disk" in text, "refused" in text) == (False, True, True)
    saved = json.loads(text)
    assert (len(saved["reports"]), saved["events"][0]["kind"]) == (2, "election")
    (first,) = (each for each in saved["reports"] if each["node_id"] == 1)
    assert (first["health"]["disk_seconds"], first["degraded"]) == (3, [HANGING])
    assert "SIGUSR1" in saved["stacks"]["c:1"][-1]
    assert "thread MainThread:" in saved["stacks"]["a:1"]
    assert any(line.endswith(" _collect") for line in saved["stacks"]["a:1"])


@pytest.mark.parametrize(
    ("nodes", "message"),
    [
        (HEALTHY, "error: the cluster is still running at "),
        (node(2, leader_id=0, last_term=3, last_index=7), "has a newer log"),
        (node(2, leader_id=0, cluster_fingerprint="other"), "belongs to another cluster"),
    ],
)
def test_restore_asks_the_members(run: Run, nodes: Nodes, message: str) -> None:
    Path("file").write_bytes(sample())
    command = "restore file --data-dir=data --address=a:1 --after-term=3"
    code, output = run(command, nodes)
    assert code == 1
    assert output.count(message) == 1
    assert not Path("data").exists()
    ahead_of_the_clock = 2**52 - 10**10
    code, output = run(f"{command} --force", node(1, term=ahead_of_the_clock))
    assert (code, "In a drill, leave them alone" in output) == (0, True)
    assert LogSummary.of(Path("data")).node_term > ahead_of_the_clock


@pytest.mark.slow
def test_a_wait_fails_while_a_node_still_joins(run: Run) -> None:
    """A script may stop the next machine after the wait."""
    peers = PEERS | {3: {**PEERS[3], "is_joining": True}}
    membership = MEMBERS | {"voters": [1, 2], "learners": [3], "peers": peers}
    nodes = node(1, membership=membership) | node(2, membership=membership)
    nodes |= node(3, membership=membership)
    assert run("status a:1 --wait=1", HEALTHY)[0] == run("status a:1", nodes)[0] == 0
    assert run("status a:1 --wait=1", nodes)[0] == 1
