"""Causes the situations of the runbooks that do not use `step`, and executes their commands.

The tests share a cluster of three machines, as the pages have it, and leave it healthy.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest

from tests.external.operations.cluster import STATUS, Cluster
from tests.external.operations.machines import Site, wait_until
from tests.external.operations.runbooks import check_output, plain_commands

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.timeout(400)]

_CLIENT = """
import pathlib, sys
from raftify import Config, blocking
config = Config(secret=pathlib.Path("secret").read_text())
with blocking.create_client(sys.argv[1].split(","), config=config) as client:
    print(getattr(client, sys.argv[2])(sys.argv[3].encode(), timeout=60).decode())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with closing(Site(tmp_path_factory.mktemp("site"))) as site:
        cluster = Cluster(site, size=3)
        shutil.copy(Path(__file__).with_name("key_table.py"), site.root / "libraries")
        cluster.prepare(settings="CLASS=key_table:KeyTable\n")
        cluster.follow("install", APP="")
        cluster.create()
        yield cluster


def call(cluster: Cluster, method: str, data: str, nodes: str = "") -> str:
    arguments = shlex.join([method, data])
    return cluster.shell(f"python -c {shlex.quote(_CLIENT)} $CLUSTER {arguments}", nodes=nodes)


def write(cluster: Cluster, entry: str, nodes: str = "") -> float:
    """Write to these nodes, or to all. Return the time of the entry."""
    return float(call(cluster, "propose", entry, nodes))


def keys(cluster: Cluster) -> list[str]:
    return call(cluster, "query", "").split()


def systemctl(cluster: Cluster, action: str, nodes: str) -> None:
    cluster.shell(f"for h in {nodes}; do ssh $h systemctl {action} raftify || exit; done")


def wait_for_stop(cluster: Cluster, node: str, file: str) -> None:
    """Wait until a node has stopped by itself, and check that it has left this file."""
    is_stopped = f"ssh {node} systemctl is-active --quiet raftify || echo stopped"
    wait_until(lambda: cluster.shell(is_stopped), f"{node} stops")
    cluster.shell(f"ssh {node} test -f $DATA/snapshots/{file}")


def run(cluster: Cluster, commands: Iterable[tuple[str, str]], variables: str = "") -> list[str]:
    """Run commands of a page, and compare their output with it. Return the output of each."""
    outputs = []
    for command, shown in commands:
        outputs.append(cluster.shell(f"{variables}\n{command}"))
        check_output(outputs[-1], shown)
    return outputs


def test_restart_one_node_at_a_time(cluster: Cluster) -> None:
    ((restart, _),) = plain_commands("deployment.md", "Restart one node at a time", "sh")
    before = cluster.voters(3)
    with cluster.writing():
        for node in cluster.nodes:
            process = f"ssh {node} cat /etc/raftify.pid"
            earlier = cluster.shell(process)
            assert "healthy: " in cluster.shell(restart.replace("node1", node))
            assert cluster.shell(process) != earlier
    assert cluster.voters(3) == before


@pytest.mark.parametrize("old_members", ["running", "replaced"])
@pytest.mark.parametrize("choice", ["new", "old"])
def test_choose_a_cluster(cluster: Cluster, choice: str, old_members: str) -> None:
    (names, _), *commands = plain_commands("recovery.md", "Choose between two clusters")
    before, written = cluster.voters(3), {"new": uuid4().hex, "old": uuid4().hex}
    shared = keys(cluster)
    cluster.shell(STATUS)
    systemctl(cluster, "stop", "node1")
    write(cluster, written["old"], "node2 node3")
    systemctl(cluster, "stop", "node2 node3")
    cluster.shell("ssh node1 $CLI recover $DATA --yes")
    systemctl(cluster, "start", "node1")
    write(cluster, written["new"], "node1")
    if old_members == "running":
        systemctl(cluster, "stop", "node1")
        systemctl(cluster, "start", "node2 node3")
        call(cluster, "query", "", "node2 node3")  # they have a leader
        log = cluster.site.machines["node1"].root / "log"
        earlier = log.read_text()
        systemctl(cluster, "start", "node1")
        status = "! raftify-cli status node1:7171"
        wait_until(lambda: "does not lead because of another" in cluster.shell(status), "a problem")
        assert "old members still run" in log.read_text().removeprefix(earlier)
    else:
        for node in ("node2", "node3"):
            systemctl(cluster, "start", node)
            wait_for_stop(cluster, node, "REPLACED")

    run(cluster, commands[:4] if choice == "new" else commands[4:], names)

    assert keys(cluster) == [*shared, written[choice]]
    kept = {node for node, node_id in cluster.voters(3).items() if node_id == before[node]}
    assert kept >= ({"node1"} if choice == "new" else {"node2", "node3"})
    # The writes of the other cluster remain in the directories that were set aside.
    other, node = ("old", "node2") if choice == "new" else ("new", "node1")
    logs = f"ssh {node} $CLI describe logs --json $(ssh {node} ls -d $DATA.old-\\* | tail -1)"
    assert written[other] in cluster.shell(logs)


def test_contradicting_logs(cluster: Cluster) -> None:
    commands = plain_commands("recovery.md", "Repair contradicting logs")
    saving, (first, _), joining = commands[:3], commands[3], commands[4:]
    before, shared = cluster.voters(3), keys(cluster)
    lost = "lost" * 50  # longer than a line of a table
    signal = "ssh {} 'kill -{} $(cat /etc/raftify.pid)'".format
    # Like a snapshot of a virtual machine, this copy later returns with the same inode numbers.
    copy = "ssh node2 cp -a $DATA /var/lib/raftify/copy"
    cluster.shell(f"{signal('node2', 'STOP')} && {copy} && {signal('node2', 'CONT')}")
    cluster.shell(f"{STATUS} && raftify-cli transfer $CLUSTER node1 && {STATUS}")
    systemctl(cluster, "stop", "node3")
    write(cluster, lost, "node1")
    # node1 does not restart, because it could then forget that the write is committed.
    cluster.shell(signal("node1", "STOP"))
    systemctl(cluster, "kill -s KILL", "node2")
    cluster.shell("ssh node2 cp -aT /var/lib/raftify/copy $DATA")
    systemctl(cluster, "start", "node2 node3")
    write(cluster, "later", "node2 node3")
    cluster.shell(signal("node1", "CONT"))
    wait_for_stop(cluster, "node1", "CONFLICT")
    assert keys(cluster) == [*shared, "later"]
    assert "can have the only copy" in cluster.shell("ssh node1 $CLI set-aside $DATA", code=1)

    _, saved, running = run(cluster, saving)
    assert re.findall(f"{lost}|later", saved) == [lost]
    assert re.findall(f"{lost}|later", running) == ["later"]
    write(cluster, lost)
    for variable in (first, "h=node2"):
        run(cluster, joining, variable)

    assert keys(cluster) == [*shared, "later", lost]
    assert {n for n, i in cluster.voters(3).items() if i != before[n]} == {"node1", "node2"}


def test_set_the_time_back(cluster: Cluster) -> None:
    ((command, shown),) = plain_commands("troubleshooting.md", "Set the time back")
    warning = "ahead of most wall clocks"
    cluster.shell("for h in $NODES; do ssh $h touch /etc/ahead; done")
    wait_until(lambda: write(cluster, "ahead") > time.time() + 3500, "the time follows the clocks")
    assert "correct the clocks" in cluster.shell(f"{command} <<< yes", code=1)
    cluster.shell("for h in $NODES; do ssh $h rm /etc/ahead; done")
    wait_until(lambda: warning in cluster.shell(STATUS), "the warning")
    assert "not confirmed" in cluster.shell(f"{command} <<< no", code=1)
    assert write(cluster, "still-ahead") > time.time() + 3500

    check_output(cluster.shell(f"{command} <<< yes"), shown)

    start = time.time()
    assert start - 2 < write(cluster, "right") < time.time() + 2
    assert warning not in cluster.shell(STATUS)
    assert "so it was not changed" in cluster.shell(f"{command} <<< yes", code=1)


def test_shrink_a_database(cluster: Cluster) -> None:
    commands = plain_commands("troubleshooting.md", "Shrink an SQLite database", "sh")
    backup, shrink, start, snapshots = (command for command, _ in commands)
    before, large = cluster.voters(3), 2_000_000

    def snapshot_sizes() -> list[int]:
        script = "for h in $NODES; do raftify-cli backup $h:7171 $(mktemp -u -p .) --json; done"
        return [json.loads(line)["size_bytes"] for line in cluster.shell(script).splitlines()]

    write(cluster, f"INSERT INTO ballast VALUES (zeroblob({large}))")
    write(cluster, "DELETE FROM ballast")
    cluster.shell(f"{STATUS} && {snapshots}")
    assert min(snapshot_sizes()) > large
    systemctl(cluster, "stop", "node3")
    assert "it is not known to be safe" in cluster.shell(shrink, code=1)
    systemctl(cluster, "is-active --quiet", "node1")
    cluster.shell(f"h=node3\n{start}")

    cluster.shell(f"{backup} && raftify-cli verify before-shrink-*.backup")
    with cluster.writing():
        for node in cluster.nodes:
            output = cluster.shell(shrink.replace("h=node1", f"h={node}"))
            ((old, new),) = re.findall(
                r"(\d+) bytes before (\d+) bytes now\n$", output.replace(",", "")
            )
            assert int(old) > large > 10 * int(new)
            check_output(cluster.shell(f"h={node}\n{start}"), "healthy: ...")
    cluster.shell(snapshots)

    assert max(snapshot_sizes()) < large / 10
    assert cluster.voters(3) == before
