"""The rules of the status, with constructed responses."""

from __future__ import annotations

import io
import itertools
import math
import sys
from unittest.mock import AsyncMock, Mock

import pytest
from rich.console import Console

from examples.support.children import TOP
from raftify.cli.status import _reason_to_wait, _wait, show_status
from raftify.errors import CertificateRejected, PeerUnreachable, RaftifyError
from raftify.monitoring.diagnosis import ProblemStarts, derive_status
from raftify.monitoring.observations import Observations
from raftify.wire.report import NodeReport
from tests.support.reports import MEMBERS, degraded, event, progress, report

JOINING = {"index": 1, "peers": {i: {"address": f"n:{i}", "is_joining": i == 3} for i in (1, 2, 3)}}
REFUSED = PeerUnreachable("refused")


def observe(*changed: NodeReport) -> Observations:
    observed = Observations(["frozen:1", "n:1"])
    observed.record("frozen:1", REFUSED, -0.2)
    observed.record("frozen:1", REFUSED, 0)
    for each in (report(1), report(2), report(3), *changed):
        observed.record(f"n:{each.node_id}", each, 0)
    return observed


@pytest.mark.parametrize(
    ("changed", "kind", "seconds"),
    [
        (report(2, applied=8), "behind", None),
        (report(1, peers=progress(2, state="snapshot")), "behind", None),
        (report(1, membership=JOINING, events=[event("membership", 17)]), "joining", 17),
        (report(1, membership=MEMBERS | {"index": 2, "voters_outgoing": [1]}), "joint", None),
        (report(2, leader_id=0), "no contact", None),
        (report(2, running_state="starting"), "not running", None),
        (report(2, cluster_fingerprint="b"), "no answer", None),
        (report(2, problems=[event("disk", 40)]), "disk", 40),
        (report(2, certificate_days_left=-1), "certificate expired", 86400),
        (report(1, role="follower", leader_id=0, without_leader_seconds=5), "no leader", 5),
        (report(2, term=3, leader_id=3), "no leader", None),
    ],
)
def test_problems_and_their_start(changed: NodeReport, kind: str, seconds: float | None) -> None:
    status = derive_status(observe(changed), 0)
    assert not status.healthy
    assert [(p.kind, p.seconds) for p in status.problems] == [(kind, seconds)]


@pytest.mark.parametrize(("contact", "start"), [(30, 30), (9000, None)])
def test_a_contact_between_followers_is_not_a_start(contact: int, start: int | None) -> None:
    observed = observe(report(1, last_contact_seconds={2: contact}, events=[event("election", 60)]))
    observed.record("n:2", REFUSED, 0)
    assert derive_status(observed, 0).problems[0].seconds == start


@pytest.mark.parametrize(
    "forged",
    [report(1, problems=[event("silent member", 20) | {"node_id": 1}]), report(1, leader_id=2)],
)
def test_a_forged_report_does_not_cut_the_leader_off_from_itself(forged: NodeReport) -> None:
    status = derive_status(observe(forged), 0)
    assert (status.leader_id, status.problems) == (1, [])


@pytest.mark.parametrize(("last", "names"), [("3.13", ["python"]), ("3.11", []), ("", [])])
def test_different_versions_of_python_are_a_warning(last: str, names: list[str]) -> None:
    versions = {1: "3.11", 2: "3.11", 3: last}
    status = derive_status(observe(*(report(i, python_version=versions[i]) for i in versions)), 0)
    assert status.healthy
    assert [problem.name for problem in status.problems] == names


@pytest.mark.parametrize(("digest", "agree"), [("7-aa", True), ("7-bb", False), ("", False)])
def test_members_that_differ_in_the_same_way_are_named(digest: str, agree: bool) -> None:
    observed = observe(report(2, differing_digest="7-aa"), report(3, differing_digest=digest))
    assert [(p.kind, p.name) for p in derive_status(observed, 0).problems] == [
        ("digest", "agreement")
    ] * agree


def test_the_name_of_a_problem_is_a_short_printable_line() -> None:
    forged = event("program", 20) | {"name": "a\x1b[2J\n" + "b" * 2000}
    (problem,) = derive_status(observe(report(2, problems=[forged])), 0).problems
    assert problem.name.isprintable()
    assert len(problem.name) <= 1000


def test_a_silent_leader_is_one_problem() -> None:
    observed = observe()
    observed.record("n:1", REFUSED, 0)
    (text,) = texts(observed)
    assert text.startswith("the leader n:1 (node 1) does not answer: start it")
    assert derive_status(observed, 0).has_leader is None


@pytest.mark.parametrize(("duration", "has_leader"), [(0.0, True), (0.5, None)])
def test_a_slow_report_does_not_revive_a_leader(duration: float, has_leader: bool | None) -> None:
    observed = observe()
    observed.record("n:1", REFUSED, 1)
    observed.record("n:1", REFUSED, 1.2)
    observed.record("n:2", report(2, last_contact_seconds={1: 0.1}), 1.5, duration)
    assert derive_status(observed, 1.5).has_leader is has_leader
    assert observed.is_complete(1.5) == bool(has_leader)


def test_a_joint_configuration_has_no_leader_without_one_of_its_majorities() -> None:
    joint = MEMBERS | {"index": 2, "voters_outgoing": [1, 3]}
    for members, has_leader in ((MEMBERS, None), (joint, False)):
        observed = Observations(["n:3"])
        observed.record("n:3", report(3, leader_id=0, membership=members), 0)
        assert derive_status(observed, 0).has_leader is has_leader


@pytest.mark.parametrize(
    ("changes", "answering", "count"),
    [
        ({}, [3], "1 of 3 voters in reach, 2 needed"),
        ({}, [2, 3], None),
        ({"voters": [1, 3], "learners": [2]}, [2, 3], "1 of 2 voters in reach, 2 needed"),
        ({"voters": [1], "learners": [2, 3]}, [2, 3], "0 of 1 voters in reach, 1 needed"),
        ({"voters_outgoing": [1, 3]}, [2, 3], "1 of 2 voters in reach, 2 needed"),
    ],
)
def test_a_missing_majority_has_the_count_of_the_voters(
    changes: dict[str, object], answering: list[int], count: str | None
) -> None:
    """The reports still name leader 1, as that of a learner does for any time."""
    observed = Observations(["n:3"])
    for i in (3, 2, 1):
        result = report(i, membership=MEMBERS | changes) if i in answering else REFUSED
        observed.record(f"n:{i}", result, 0)
    first = derive_status(observed, 0).problems[0]
    assert (first.kind, first.name) == ("no leader", "majority" if count else "")
    assert count is None or first.text.startswith(f"no majority: {count}.")


def test_a_voter_that_another_member_hears_counts_for_the_majority() -> None:
    observed = observe()
    for address in ("n:1", "n:2"):
        observed.record(address, REFUSED, 1)
    observed.record("n:3", report(3, leader_id=0, last_contact_seconds={2: 0.1}), 2)
    first = derive_status(observed, 2).problems[0]
    assert (first.kind, first.name) == ("no leader", "")


def test_a_majority_with_empty_disks_is_not_told_to_start() -> None:
    observed = observe(report(3, leader_id=0))
    for address in ("n:1", "n:2"):
        observed.record(address, report(0, membership={}, cluster_fingerprint=""), 0)
    first = derive_status(observed, 0).problems[0]
    assert first.name == "majority"
    assert "Start" not in first.text
    assert (TOP / first.text.split()[-1].partition("#")[0]).is_file()


@pytest.mark.parametrize("kind", ["disk", "state machine"])
def test_a_lag_with_a_known_cause_has_no_line_of_its_own(kind: str) -> None:
    changed = report(2, applied=3, problems=[event(kind, 20, "stuck")])
    assert texts(observe(changed)) == ["n:2 (node 2): stuck"]


def test_a_member_that_is_behind_shows_whether_the_entries_have_arrived() -> None:
    assert "received 3" in texts(observe(report(2, applied=3, committed=3, last_index=3)))[0]
    assert "received 9" in texts(observe(report(2, applied=3)))[0]


LINK = degraded("link", 1, other_id=3)


def test_each_link_has_its_own_start() -> None:
    observed = observe(report(1, degraded=[LINK]))
    starts = ProblemStarts()
    assert [problem.seconds for problem in derive_status(observed, 0, starts).problems] == [5]
    links = [degraded("link", 1, other_id=2, seconds=2), LINK | {"seconds": 65}]
    observed.record("n:1", report(1, degraded=links), 60)
    for now in (60, 61):
        problems = derive_status(observed, now, starts).problems
        assert [problem.seconds for problem in problems] == [now - 58, now + 5]


@pytest.mark.parametrize(
    ("kind", "is_warning", "age", "label"),
    [
        ("failed entry", True, 2, "last at"),
        ("method", True, 2, "last at"),
        ("event loop", False, 2, "last at"),
        ("failed entry", False, 185, "since"),
        ("disk", True, 185, "since"),
    ],
)
def test_a_past_fault_has_the_time_of_its_last_occurrence(
    kind: str, is_warning: bool, age: int, label: str
) -> None:
    observed = observe()
    starts = ProblemStarts()
    for now, seconds in ((0, 5), (180, 2)):
        problems = [event(kind, seconds, is_warning=is_warning)]
        observed.record("n:2", report(2, problems=problems), now)
        status = derive_status(observed, now, starts)
    assert [problem.seconds for problem in status.problems] == [age]
    show_status(Console(file=(output := io.StringIO())), status)
    assert f"text ({label} " in output.getvalue()


def test_failed_entries_on_several_members_are_one_warning() -> None:
    reports = (
        report(i, problems=[event("failed entry", seconds, f"entry {i}", is_warning=True)])
        for i, seconds in ((1, 600), (2, 5), (3, 300))
    )
    (problem,) = derive_status(observe(*reports), 0).problems
    assert (problem.node_id, problem.seconds, problem.is_warning) == (2, 5, True)
    assert problem.text == (
        "n:2 (node 2): entry 2. Entries have also failed on n:3 (node 3) and n:1 (node 1)"
    )


def test_each_address_of_another_cluster_has_its_own_start() -> None:
    observed = Observations(["n:1", "n:2", "n:3", "x:1", "y:1"])
    for i in (1, 2, 3):
        observed.record(f"n:{i}", report(i), 0)
    starts = ProblemStarts()
    derive_status(observed, 0, starts)
    for now, address in ((10, "x:1"), (30, "y:1")):
        observed.record(address, report(1, cluster_fingerprint="b"), now)
        problems = derive_status(observed, now, starts).problems
    assert [(p.kind, p.seconds) for p in problems] == [("other cluster", 20), ("other cluster", 0)]


@pytest.mark.parametrize(
    ("views", "changes", "expected"),
    [
        ([LINK], {}, [("link", None)]),
        ([LINK], {"applied": 3}, [("link", 3)]),
        ([LINK, degraded("network", 3)], {"leader_id": 0}, [("network", 3)]),
        ([degraded("network", 1)], {"applied": 3}, [("network", 1)]),
        ([degraded("disk", 1)], {"applied": 3}, [("disk", 1), ("behind", 3)]),
        (
            [degraded("network", 3, is_warning=True)],
            {"applied": 3},
            [("behind", 3), ("network", 3)],
        ),
        ([degraded("state machine", 3), degraded("disk", 3)], {}, [("disk", 3)]),
        (
            [degraded("state machine", 3), degraded("disk", 3)],
            {"problems": [event("disk", 20), event("state machine", 20)]},
            [("disk", 3)],
        ),
        (
            [degraded("event loop", 3), degraded("disk", 3)],
            {"problems": [event("disk", 20)]},
            [("event loop", 3), ("disk", 3)],
        ),
        ([degraded("event loop", 3)], None, [("event loop", 3)]),
        ([LINK], None, [("no answer", 3)]),
        ([degraded("disk", 7)], {}, []),
    ],
)
def test_a_cause_replaces_only_its_consequences(
    views: list[object], changes: dict[str, object] | None, expected: list[object]
) -> None:
    observed = observe(report(1, degraded=views[:1]), report(2, degraded=views))
    observed.record("n:3", REFUSED if changes is None else report(3, **changes), 0)
    assert [(p.kind, p.node_id) for p in derive_status(observed, 0).problems] == expected


@pytest.mark.parametrize(("is_active", "kind"), [(True, "unreachable"), (False, "no contact")])
def test_a_member_that_answers_heartbeats_receives_messages(is_active: bool, kind: str) -> None:
    observed, peers = observe(), progress(3, recent_active=is_active)
    observed.record("n:3", REFUSED, 0)
    observed.record("n:1", report(1, peers=peers, probing_seconds=60, last_probe_seconds={3: 0}), 1)
    assert [problem.kind for problem in derive_status(observed, 1).problems] == [kind]


def test_a_member_knows_best_why_its_state_machine_waits() -> None:
    own = [event("state machine", 20, "no space"), degraded("state machine", 2)]
    changed = report(2, problems=own, degraded=[degraded("state machine", 2)])
    assert texts(observe(changed)) == ["n:2 (node 2): no space"]


def test_the_problems_of_a_program_do_not_count_as_those_of_the_node() -> None:
    own = [event("program", 20, name, name=name) for name in ("disk", "behind")]
    observed = observe(report(2, applied=3, problems=own))
    found = [(problem.kind, problem.name) for problem in derive_status(observed, 0).problems]
    assert found == [("program", "disk"), ("program", "behind"), ("behind", "")]


def test_a_wrong_secret_is_named_once() -> None:
    observed = Observations(["n:1", "n:2", "n:3"])
    for address in ("n:2", "n:3"):
        observed.record(address, CertificateRejected(f"{address} has another secret"), 0)
    assert texts(observed) == [
        "the secret or the certificates do not match: n:2 has another secret"
    ]
    assert derive_status(observed, 0).has_leader is None


def test_names_come_first_in_one_table_of_80_columns() -> None:
    peers = {i: {"address": f"n:{i}", "name": f"machine-{i}"} for i in (1, 2, 3)}
    values = {
        "membership": MEMBERS | {"index": 2, "peers": peers}, "term": 1_000_000_014,
        "applied": 10**9, "committed": 10**9, "version": "1.2.3", "log_bytes": 10**9,
        "snapshot_age_seconds": 6000, "certificate_days_left": 365, "last_contact_seconds": {2: 0},
    }  # fmt: skip
    status = derive_status(observe(*(report(i, **values) for i in (1, 2, 3))), 0)
    show_status(Console(file=(out := io.StringIO()), width=200), status)
    lines = [line for line in out.getvalue().splitlines() if line.strip(" ─")]
    assert max(map(len, lines)) <= 80
    assert lines[0].startswith("healthy: machine-1 (node 1) is the leader")
    assert lines[1] == "release: the cluster is at version 1, and each member has 1"
    assert lines[2] == "term 1000000014, version 1.2.3"
    assert [line.split()[0] for line in lines[3:]] == ["machine", *(f"machine-{i}" for i in peers)]


@pytest.mark.parametrize("has_digest", [True, False])
def test_a_missing_digest_is_shown_but_is_no_problem(has_digest: bool) -> None:
    status = derive_status(observe(report(2, has_digest=has_digest)), 0)
    show_status(Console(file=(output := io.StringIO())), status)
    assert (status.healthy, status.problems) == (True, [])
    assert ("no `digest`" in output.getvalue()) != has_digest


@pytest.mark.parametrize(
    ("voters", "learners", "expected", "problems"),
    [
        (1, 0, None, []),
        (2, 0, None, [("redundancy", True)]),
        (2, 0, 2, [("redundancy", True)]),
        (2, 0, 3, [("", False)]),
        (1, 2, None, [("redundancy", True)]),
        (2, 1, None, [("redundancy", True)]),
        (3, 0, None, []),
        (4, 0, None, []),
    ],
)
def test_a_cluster_that_tolerates_no_failure_has_a_warning(
    voters: int, learners: int, expected: int | None, problems: list[tuple[str, bool]]
) -> None:
    ids = [*range(1, voters + learners + 1)]
    peers = {i: {"address": f"n:{i}"} for i in ids}
    members = {"index": 1, "voters": ids[:voters], "learners": ids[voters:], "peers": peers}
    observed = Observations(["n:1"])
    for i in ids:
        observed.record(f"n:{i}", report(i, membership=members), 0)
    status = derive_status(observed, 0, expected_voters=expected)
    assert [(p.kind, p.name, p.is_warning) for p in status.problems] == [
        ("voters", *each) for each in problems
    ]
    assert (_reason_to_wait(status) is None) == (expected != 3)


def test_two_voters_have_no_warning_while_the_third_joins() -> None:
    members = JOINING | {"index": 2, "voters": [1, 2], "learners": [3]}
    assert texts(observe(report(1, membership=members))) == []


def test_warnings_are_healthy() -> None:
    problems = [event("event loop", 3), event("program", 3, is_warning=True)]
    status = derive_status(observe(report(2, problems=problems, certificate_days_left=3)), 0)
    assert (status.healthy, len(status.problems)) == (True, 3)
    assert all("n:2 (node 2)" in problem.text for problem in status.problems)


@pytest.mark.parametrize(
    ("first", "second", "shown"),
    [
        ("secret", "secret", "security: encrypted, with a secret"),
        ("tls", "tls", "security: encrypted, with certificates"),
        ("loopback", "loopback", "security: no secret"),
        ("loopback", "insecure", "warning: the cluster is insecure"),
    ],
)
def test_the_weakest_protection_is_shown(first: str, second: str, shown: str) -> None:
    status = derive_status(observe(report(1, security=first), report(2, security=second)), 0)
    show_status(Console(file=(output := io.StringIO())), status)
    assert (status.healthy, status.security) == (True, second)
    assert output.getvalue().splitlines()[1].startswith(shown)
    assert ("`raftify-cli secret`" in output.getvalue()) == (second == "insecure")


def test_a_slow_seed_can_belong_to_another_cluster() -> None:
    observed = observe()
    assert observed.is_complete(0)
    observed.seeds = ["n:1", "other:1"]
    assert not observed.is_complete(0)
    observed.record("other:1", report(1, cluster_fingerprint="b"), 0)
    assert observed.is_complete(0)
    assert [problem.kind for problem in derive_status(observed, 0).problems] == ["other cluster"]


def test_a_member_has_one_second_to_apply_an_entry() -> None:
    assert not observe(report(2, applied=8)).is_complete(0.5)
    observed = observe()
    starts = ProblemStarts()
    for now, ages in ((5, []), (5.9, []), (6, [0, 0]), (8, [2, 2])):
        observed.record("n:1", report(1, committed=5000, applied=5000), now)
        assert [
            problem.seconds for problem in derive_status(observed, now, starts).problems
        ] == ages


def test_the_table_has_no_escapes_and_cuts_no_number() -> None:
    evil, out = "\x1b[2J\nhealthy", io.StringIO()
    changed = report(2, version=evil, problems=[event("x", 1, evil)], applied=10**15)
    observed = observe(changed)
    observed.record("n:3", PeerUnreachable(evil), 0)
    show_status(Console(file=out, width=40), derive_status(observed, 0))
    assert "\x1b" not in out.getvalue()
    assert "\nhealthy" not in out.getvalue()
    assert str(10**15) in out.getvalue()


@pytest.mark.parametrize(("width", "tables"), [(60, 2), (80, 1)])
def test_the_table_fits_the_terminal(width: int, tables: int) -> None:
    status, out = (
        derive_status(observe(report(2, applied=10**9, certificate_days_left=99)), 0),
        io.StringIO(),
    )
    status.members[0].address = address = "raftify-0.raftify.default.svc:7171"
    terminal = Console(file=out, width=width, height=24, force_terminal=True, color_system=None)
    show_status(terminal, status)
    table = out.getvalue().partition("\n")[2]
    assert max(map(len, table.splitlines())) <= width
    assert [*map(table.split().count, (address, "id", str(10**9), "cert"))] == [tables, 1, 1, 1]


@pytest.mark.parametrize(
    ("seeds", "members"), [("o:1 n:1 n:2", 3), ("n:1 o:1", 3), ("o:1 n:1", 1), ("x:1 n:1 o:1", 3)]
)
def test_most_seeds_and_then_the_first_one_select_the_cluster(seeds: str, members: int) -> None:
    other = report(1, cluster_fingerprint="b", membership={"peers": {1: {"address": "o:1"}}})
    results: dict[str, NodeReport | RaftifyError] = {
        "o:1": other,
        "n:1": report(1),
        "n:2": report(2),
    }
    for order in itertools.permutations(seeds.split()):
        observed = Observations(seeds.split())
        for address in order:
            observed.record(address, results.get(address, REFUSED), 0)
        status = derive_status(observed, 0)
        assert (len(status.members), status.problems[-1].kind) == (members, "other cluster")


def test_a_seed_with_another_cluster_id_is_a_problem() -> None:
    observed = Observations(["o:1", "n:1"], cluster_id="bank")
    observed.record("o:1", report(1, cluster_id="shop"), 0)
    assert "o:1: belongs to cluster 'shop'" in texts(observed)[0]
    for i in (1, 2, 3):
        observed.record(f"n:{i}", report(i, cluster_id="bank"), 0)
    assert texts(observed) == ["o:1 belongs to another cluster: correct the address"]


@pytest.mark.parametrize("seed", ["n:3", "alias:3"])
def test_a_member_that_was_recovered_by_mistake_is_one_problem(seed: str) -> None:
    observed = Observations(["n:1", "n:2", seed])
    for i in (1, 2):
        observed.record(f"n:{i}", report(i), 0)
    for address in ("n:3", seed):
        observed.record(address, report(3, cluster_fingerprint="b"), 0)
    (text,) = texts(observed)
    assert "stop that node, run `raftify-cli set-aside DATA_DIR` there" in text
    assert text.endswith("do that with the old members instead")


def texts(observed: Observations) -> list[str]:
    return [problem.text for problem in derive_status(observed, 0).problems]


def test_the_status_says_what_the_nodes_wait_for() -> None:
    observed = Observations(["n:1"])
    observed.record("n:1", report(0, membership={}, waiting_for="an answer of n:2"), 0)
    assert texts(observed) == [
        "no member answers this machine: n:1: not a member, waits for an answer of n:2"
    ]
    waiting = [(1, "any wording", True), (2, "an operator", False), (3, "a leader", True)]
    observed = observe(
        *(
            report(
                i, role="follower", leader_id=0, waiting_for=text, is_waiting_for_leader=is_usual
            )
            for i, text, is_usual in waiting
        )
    )
    assert texts(observed) == [
        "there is no leader, so no write is possible. n:2 (node 2) waits for an operator"
    ]


@pytest.mark.parametrize("node_id", [1, 2])
def test_a_member_with_an_empty_directory_is_one_problem(node_id: int) -> None:
    observed = observe()
    observed.seeds = ["n:1", "n:2", "n:3"]
    observed.record(f"n:{node_id}", report(0, membership={}, cluster_fingerprint=""), 0)
    (text,) = texts(observed)
    assert f"n:{node_id} (node {node_id}) has started with an empty data directory" in text


@pytest.mark.parametrize(("contact", "shown"), [(5, 5), (180, None)])
def test_an_old_vote_is_not_shown_as_the_last_contact(contact: int, shown: int | None) -> None:
    alone = {"leader_id": 0, "without_leader_seconds": 4, "last_contact_seconds": {2: contact}}
    observed = observe(report(3, **alone))
    for address in ("n:1", "n:2"):
        observed.record(address, REFUSED, 0)
    assert derive_status(observed, 0).members[1].last_contact_seconds == shown


@pytest.mark.parametrize(("days", "text"), [(3, "3.0 days"), (0.5, "12.0 hours"), (0.01, "14 min")])
def test_the_lifetime_of_a_certificate_has_a_suitable_unit(days: float, text: str) -> None:
    assert f"expires in {text}" in texts(observe(report(2, certificate_days_left=days)))[0]


@pytest.mark.parametrize(
    ("seconds", "has_failed", "is_healthy"),
    [(1, False, True), (30, False, False), (1, True, False)],
)
def test_a_join_waits_for_the_snapshot_of_the_leader(
    seconds: int, has_failed: bool, is_healthy: bool
) -> None:
    leader = report(
        1,
        membership=JOINING | {"index": 2},
        follower_snapshot_seconds=seconds,
        has_last_snapshot_failed=has_failed,
    )
    status = derive_status(observe(leader, report(3, applied=0, progress_seconds=60)), 0)
    assert status.healthy is is_healthy
    assert ("join" in dict(status.further_lines())) == is_healthy
    reason = _reason_to_wait(status)
    assert reason is not None
    assert reason.kind == "joining"


def test_a_joining_node_that_has_stopped_can_be_removed() -> None:
    observed = observe(report(1, membership=JOINING | {"index": 2}))
    assert derive_status(observed, 0).healthy
    observed.record("n:3", REFUSED, 0)
    assert "member remove ADDR -- 3" in derive_status(observed, 0).problems[-1].text


def test_without_a_running_member_the_status_shows_the_errors() -> None:
    observed = Observations(["n:1"])
    observed.record("n:1", REFUSED, 0)
    output = io.StringIO()
    show_status(Console(file=output), derive_status(observed, 0))
    assert output.getvalue() == (
        "problem: no member answers this machine: n:1: refused. Start the nodes. If they run, "
        "check the addresses and the network\n"
    )


def poller_of(*observations: Observations) -> Mock:
    statuses = [derive_status(observed, 0) for observed in observations]
    return Mock(status=AsyncMock(side_effect=statuses), observations=observations[0])


async def test_a_wait_does_not_end_with_reports_of_different_moments() -> None:
    def at(*indexes: int) -> Observations:
        return observe(*(report(i, applied=n, committed=n) for i, n in enumerate(indexes, 1)))

    assert derive_status(at(20, 27, 27), 0).healthy
    # The later commits must not prolong the wait, or it would never end under load.
    poller = poller_of(at(20, 27, 27), at(27, 30, 30), at(30, 30, 30))
    status = await _wait(poller, math.inf)
    assert [member.applied for member in status.members] == [27, 30, 30]


async def test_a_wait_gives_no_advice_for_a_member_that_catches_up(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    await _wait(poller_of(observe(report(2, applied=8)), observe()), math.inf)
    assert capsys.readouterr().err == "waiting: n:2 (node 2) is catching up\n"


@pytest.mark.parametrize(("last", "is_complete"), [("new1", True), ("old1", False), (None, False)])
def test_a_rollout_is_complete_when_all_members_answer_with_one_hash(
    last: str | None, is_complete: bool
) -> None:
    observed = observe(*(report(i, entry_classes_hash="new1") for i in (1, 2)))
    observed.record("n:3", report(3, entry_classes_hash=last) if last else REFUSED, 0)
    status = derive_status(observed, 0)
    assert ("1/new1" in dict(status.further_lines())["release"]) == is_complete
    output = io.StringIO()
    show_status(Console(file=output), status)
    assert output.getvalue().count("new1") == (1 if is_complete else 2)
    if last:
        assert _reason_to_wait(status) is None


def test_the_status_has_the_version_of_the_cluster_and_of_each_member() -> None:
    paused = report(3, machine_version=1, cluster_version=1)
    upgraded = (report(i, machine_version=3, cluster_version=2) for i in (1, 2))
    status = derive_status(observe(*upgraded, paused), 0)
    assert status.cluster_version == 2
    assert [member.release() for member in status.members] == ["3", "3", "1"]
