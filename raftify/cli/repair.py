"""The steps around a repair: `survivor`, `check-restore`, the summary of a log, and `set-aside`.

`recover` and `restore` change only one directory. If the old cluster still works, or another
machine has newer writes, they would create a second cluster or discard acknowledged writes. The
checks prevent that, and change nothing. `recover` itself calls `check_members`, and `restore` calls
`prepare_restore`. These can only ask the nodes that run. `survivor` and `check-restore` also look
at the disks of stopped nodes.

These two commands have two sources. The operator collects a `LogSummary` from each machine in a
file with the machine's name (LOG), with any tool for remote commands. They also poll the nodes that
run. Neither source can tell a lost disk from one that is only unmounted or unreachable, so the
operator must name the lost machines in `--lost`.

Example: of the voters a to e, only a and b are left. The log of a ends at index 9 in term 2, and
that of b at index 5 in term 3. `survivor --lost c d e` prints b, which would also win an election
(paper section 5.4.1). If `--lost` lacks e, the command fails, because e may have newer writes.

`check-restore` compares the logs with a backup. It prints the highest term that it finds, for
`--after-term` of `restore`. The new cluster then repeats no fencing token, also if a clock is
wrong. The file of `--history` has the terms of clusters whose logs no longer exist.

Invariants:

- Both checks fail if a node knows a leader, if a node with data runs and does not answer, or if a
  LOG shows no data and its machine is not in `--lost`.
- `survivor` also fails if a majority has its data, if the logs belong to different clusters, or if
  a member or an answering node with data has no LOG. `--lost` excuses only a member that does not
  answer.
- `check-restore` also fails if a log belongs to another cluster, if it ends at a higher index or in
  a higher term than the backup, or if nothing is known about a majority of the voters.
- `--force` of `check-restore` turns these failures into warnings. It does not accept a damaged
  backup, an unreadable LOG or a missing history.
"""

from __future__ import annotations

import argparse
import asyncio
import glob
import json
import os
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftify.cli.options import (
    Commands,
    add_address,
    add_command,
    backend_option,
    open_poller,
)
from raftify.cli.output import ProgressReport, print_result, print_warning
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    NotALogDirectory,
    PeerUnreachable,
    RaftifyError,
    Rejected,
    StorageError,
    StorageLocked,
)
from raftify.errors.reasons import ErrorReason
from raftify.settings.peers import Membership, fingerprint
from raftify.storage import LogReader
from raftify.storage.backend import LOG_NAMES, os_errors, sync_directory
from raftify.storage.backup_file import (
    BackupHeader,
    VerifiedBackup,
    check_backup_argument,
    read_backup,
)
from raftify.storage.key_value import Backend
from raftify.storage.log_state import MAX_RECOVERED_TERM, RECOVERY_TERM_STEP
from raftify.storage.records.directory import (
    LOCK_FILE,
    SNAPSHOT_DIRECTORY,
    STORE_NAME,
    DirectoryLock,
    is_possibly_locked,
    logs_set_aside,
)
from raftify.storage.snapshot_files import CONFLICT_FILE
from raftify.wire.report import NodeReport

#: Seconds by which the clock of `restore` may be behind that of the member that made the backup.
_CLOCK_TOLERANCE: Final = 60

# -- the summary of one log ------------------------------------------------------------------


class LoggedMember(NamedTuple):
    """A member as the membership in a log names it. `name` is its address if it has no name."""

    node_id: int
    name: str
    address: str


@dataclass(frozen=True, slots=True)
class LogSummary:
    """The end of one machine's log, and its members: the output of `recover --last-entry --json`.

    The checks compare the logs of all machines, but cannot read their disks. So each machine prints
    its summary, and the checks decode these lines. For example, a summary says that the log of node
    2 ends at index 9 in term 3, that its voters are a, b and c, and that the node runs.

    A summary describes the log that `recover` would continue, also if it is in a subdirectory. An
    unreadable log and an unreadable summary are errors. Neither counts as "no data".

    Attributes:
        term: the term of the last entry.
        index: the index of the last entry; 0 if the path has no data. The machine can still have
            data, because the path can be wrong or the disk not mounted.
        node_term: the term in the hard state. Elections without a winner make it higher than
            `term`.
        is_running: a process has locked the directory, or that cannot be excluded. It is always
            False without data.
        voters: the result of `voter_sets`.
        random_uid: see `Membership.random_uid`. It is empty shortly after `initialize`.
    """

    term: int = 0
    index: int = 0
    node_term: int = 0
    node_id: int = 0
    cluster_uid: str = ""
    is_running: bool = False
    voters: Sequence[Sequence[LoggedMember]] = ()
    learners: Sequence[LoggedMember] = ()
    random_uid: str = ""

    @classmethod
    def of(cls, path: Path, backend: Backend | None = None) -> LogSummary:
        """Return the summary of the log that `recover` would continue.

        With LMDB, the node may be running.
        """
        if _is_empty(path):
            return cls()
        for directory in filter(None, (path, last_log_set_aside(path, backend))):
            with LogReader.open(directory, backend) as log:
                if (index := log.last_index) and log.identity:
                    return cls(
                        term=last_term_of(log),
                        index=index,
                        node_term=log.hard_state.term,
                        node_id=log.identity.node_id,
                        cluster_uid=log.membership.cluster_uid,
                        # With `backend`, the lock is that of `log`.
                        is_running=(backend is None or directory != path) and _is_locked(path),
                        voters=voter_sets(log.membership),
                        learners=_members(log.membership, log.membership.conf_state.learners),
                        random_uid=log.membership.random_uid,
                    )
        return cls()

    @classmethod
    def decode(cls, line: bytes, source: Path) -> LogSummary:
        """Return the summary in the JSON `line` of the file `source`.

        Raises:
            Rejected: a field is missing or invalid. No field has a default, because a failed remote
                command leaves an empty file, which must not mean "no data".
        """
        try:
            values = json.loads(line)
            numbers = (int(values[key]) for key in ("term", "index", "node_term", "node_id"))
            term, index, node_term, node_id = numbers
            sets = (*values["voters"], values["learners"])
            *voters, learners = (
                [LoggedMember(int(i), str(n), str(a)) for i, n, a in s] for s in sets
            )
            uid = str(values["cluster_uid"])
            is_running = values["is_running"] is not False
            random_uid = str(values["random_uid"])
        except (ValueError, TypeError, KeyError):
            raise Rejected(
                f"{source} is not the output of `recover --last-entry --json`, so this log is "
                "unknown: repeat that command"
            ) from None
        return cls(
            term,
            index,
            node_term,
            node_id,
            uid,
            is_running,
            voters,
            learners,
            random_uid,
        )


def _members(membership: Membership, ids: Sequence[int]) -> list[LoggedMember]:
    peers = membership.peers
    return [LoggedMember(i, peers[i].machine_name, str(peers[i].address)) for i in ids]


def voter_sets(membership: Membership) -> list[list[LoggedMember]]:
    """Return the sets that each need a majority: the voters, and the outgoing voters if any."""
    conf = membership.conf_state
    return [_members(membership, ids) for ids in (conf.voters, conf.voters_outgoing) if ids]


def last_log_set_aside(path: Path, backend: Backend | None) -> Path | None:
    """Return the newest subdirectory `old-N` whose log is not empty, or None.

    A node sets its log aside after each copy of the directory, also if that log is empty. An empty
    log must not hide an older one with data.
    """
    for old in reversed(logs_set_aside(path)):
        # A log that cannot be opened counts as not empty. After a crash in `take_back_log`, some of
        # its files are already moved, and `recover` must continue with this log.
        with suppress(StorageError, ConfigError), LogReader.open(old, backend) as log:
            if not log.last_index:
                continue
        return old
    return None


def last_term_of(log: LogReader) -> int:
    """Return the term of the last entry of a log that is not empty."""
    # If compaction has deleted all entries, the snapshot has the last term.
    return next(log.entries(max(log.last_index, log.first_index)), log.snapshot.metadata).term


def terms_set_aside(path: Path, backend: Backend | None) -> list[int]:
    """Return the terms of the readable logs that `set-aside` has moved away from `path`."""
    path = path.absolute()
    terms = []
    for old in path.parent.glob(f"{glob.escape(path.name)}.old-*"):
        # A corrupted log is a usual reason for a restore, and must not prevent it.
        with suppress(StorageError, ConfigError, OSError):
            old_backend = backend if (old / STORE_NAME).exists() else None
            terms.append(LogSummary.of(old, old_backend).node_term)
    return terms


def _is_empty(path: Path) -> bool:
    """Return True if `path` is missing or empty. A new file system has only `lost+found`."""
    try:
        return all(child.name == "lost+found" for child in path.iterdir())
    except FileNotFoundError:
        return True


def _is_locked(path: Path) -> bool:
    """Return True if a process has locked the directory `path`, or if that cannot be excluded."""
    if not (path / LOCK_FILE).exists():
        return False
    try:
        DirectoryLock(path / LOCK_FILE).release()
    except StorageLocked:
        return True
    except StorageError:  # for example, a read-only file system
        return is_possibly_locked(path / LOCK_FILE)
    return False


# -- the checks ------------------------------------------------------------------------------


#: The summary of each machine's log, by the name of the machine.
Logs = Mapping[str, LogSummary]


def add_new_cluster_checks(commands: Commands) -> None:
    survivor = add_command(
        commands,
        "survivor",
        "print the machine on which `recover` loses the fewest writes",
        _survivor,
        details="It fails unless the cluster has no leader and --lost names a majority.\n\n"
        "It also fails if a LOG shows no data and its machine is not in --lost, because a wrong "
        "directory or a disk that is not mounted looks like a lost disk.",
    )
    add_address(survivor, timeout=5)
    _add_logs(survivor)
    restore = add_command(
        commands,
        "check-restore",
        "check a backup against the cluster, and print --after-term",
        _check_restore,
        details="It fails if the cluster may have a leader, or if a log is newer than the backup.",
    )
    add_address(restore, timeout=5)
    add = restore.add_argument
    add("path", type=Path, metavar="FILE", help="a file that `backup` has written")
    _add_logs(restore)
    add(
        "--history",
        type=Path,
        required=True,
        metavar="FILE",
        help="a line of `recover --last-entry --json` for each earlier restore and recovery",
    )
    add("--force", action="store_true", help="also replace a working cluster or newer logs")


def _add_logs(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "logs",
        type=Path,
        nargs="+",
        metavar="LOG",
        help="a file with the name of a machine and its output of `recover --last-entry --json`",
    )
    parser.add_argument(
        "--lost",
        nargs="*",
        default=[],
        metavar="NAME",
        help="all machines whose data is permanently lost, or that never had any",
    )


def _read_logs(paths: Sequence[Path]) -> Logs:
    """Read the LOG files. The name of each file is the name of its machine."""
    logs = {path.name: LogSummary.decode(path.read_bytes(), path) for path in paths}
    if len(logs) < len(paths):
        raise ConfigError("two files have the same name: name each one after its machine")
    return logs


def _newest(logs: Logs) -> str:
    """Return the machine whose last entry has the highest term, and then the highest index."""
    return max(logs, key=lambda n: (logs[n].term, logs[n].index))


class _Answers(NamedTuple):
    """The reports of the nodes that have data. The nodes can belong to different clusters."""

    #: The last report of each node that has answered at any time. It shows that the node's data and
    #: term exist, also if the node no longer answers.
    reports: list[NodeReport]
    #: The reports of the nodes that still answer. Only these reports can show that there is no
    #: leader, because a silent node can have found a leader after its last report.
    current: list[NodeReport]
    #: By address: the error of a node that runs, but gives no report. It can have a leader.
    refusals: dict[str, RaftifyError]


def _is_unreachable(error: RaftifyError) -> bool:
    """Return True if no node has answered. A node refuses a certificate by ending the handshake."""
    is_silent = isinstance(error, PeerUnreachable | DeadlineExceeded)
    return is_silent and error._reason is not ErrorReason.CLOSED_IN_TLS_HANDSHAKE


def _ask(arguments: argparse.Namespace, addresses: Iterable[str]) -> _Answers:
    """Poll the nodes at `addresses` until it is known whether they have a leader.

    One poll can mislead in two ways. A working cluster has no leader during an election, so "no
    leader" must last for `--timeout` seconds. A leader that has lost its majority steps down only
    after some time, so a leader that only a minority follows gets `--timeout` seconds from the
    start to step down. The polls end at once if a majority has a leader, or if no node with data
    answers.
    """

    async def ask() -> _Answers:
        now = asyncio.get_running_loop().time
        async with open_poller(arguments, [*dict.fromkeys(addresses)], arguments.timeout) as poller:
            await poller.status()
            start = last_leader = now()
            latest: dict[tuple[str, int], NodeReport] = {}
            while True:
                current = [each for each in poller.observations.all_reports() if each.last_index]
                latest |= {(each.cluster_fingerprint, each.node_id): each for each in current}
                reports = [*latest.values()]
                has_leader = any(report.leader_id for report in reports)
                last_leader = now() if has_leader else last_leader
                deadline = (start if has_leader else last_leader) + arguments.timeout
                if not reports or now() >= deadline or _majority_has_leader(reports):
                    errors = poller.observations.all_errors().items()
                    refusals = {at: error for at, error in errors if not _is_unreachable(error)}
                    return _Answers(reports, current, refusals)
                await asyncio.sleep(0.1)

    return asyncio.run(ask())


def _majority_has_leader(reports: Sequence[NodeReport]) -> bool:
    """Return True if a majority of the voters in one of the reports knows a leader."""
    following = {report.node_id for report in reports if report.leader_id}
    sets = (report.membership.conf_state.voters for report in reports if report.leader_id)
    return any(2 * len(following.intersection(voters)) > len(voters) for voters in sets)


def _is_named(voter: LoggedMember, names: Iterable[str]) -> bool:
    """Return True if `names` has the machine name, the address or the host of `voter`."""
    return not {voter.name, voter.address, voter.address.rpartition(":")[0]}.isdisjoint(names)


def _check_no_leader(logs: Logs, answers: _Answers) -> None:
    """Raise Rejected if a node knows a leader, or if a running node with data does not answer.

    The fault can be in the network of this machine. A silent node whose LOG says that it runs can
    therefore be part of a working cluster.
    """
    for report in answers.reports:
        if report.leader_id:
            peer = report.membership.peers.get(report.leader_id)
            name = peer.machine_name if peer else f"node {report.leader_id}"
            raise Rejected(f"the cluster has a leader, {name}")
    answering = {(report.cluster_fingerprint, report.node_id) for report in answers.current}
    running = {n: (fingerprint(x.cluster_uid), x.node_id) for n, x in logs.items() if x.is_running}
    if silent := [name for name, node in running.items() if node not in answering]:
        raise Rejected(
            f"it is unknown whether the cluster has a leader: the node runs on {' '.join(silent)}, "
            "but does not answer this machine. Check ADDR, the secret and the network, or stop it"
        )


def _check_lost(logs: Logs, lost: Sequence[str], others: Iterable[LoggedMember] = ()) -> None:
    """Raise Rejected unless `lost` names each machine whose data is unknown.

    These are the machines whose LOG shows no data, and the members `others`, which have no log
    among the files. A wrong path and a disk that is not mounted also give a LOG without data.
    """
    unknown = {name for name, log in logs.items() if not log.index and name not in lost}
    # A member whose empty LOG is already in `unknown` must not appear twice in the message.
    unknown |= {member.name for member in others if not _is_named(member, [*lost, *unknown])}
    if unknown:
        raise Rejected(
            f"there is no log of {' '.join(sorted(unknown))}, which may have newer writes. Check "
            "DATA_DIR. If the data is permanently lost, and not only unmounted or unreachable, "
            "name these machines in --lost"
        )


def check_members(
    arguments: argparse.Namespace, membership: Membership, term: int, index: int
) -> None:
    """Raise Rejected if a running member shows that this log must not be recovered.

    The log has `membership`, and ends at `index` in `term`. Its own address is asked, too, because
    the log can be a copy of a node that still runs. A node without data is ignored.
    """
    answers = _ask(arguments, [peer.address for peer in membership.peers.values()])
    if objections := _objections(answers, membership, term, index):
        raise Rejected(
            f"{'; '.join(objections)}. A recovery here can lose acknowledged writes. If a majority "
            "has its data, only start this node. Otherwise stop all nodes, and recover the one "
            "that `raftify-cli survivor` prints. To continue with this log anyway, add --force"
        )


def prepare_restore(arguments: argparse.Namespace, backup: VerifiedBackup) -> int:
    """Check the clock and the running members before `restore`. Return its `after_term`.

    The time of the restore normally gives the new cluster a higher term than all earlier ones. The
    result is higher than `--after-term` if a running member, or a directory that `set-aside` has
    renamed, shows a term that is ahead of the clock.

    Raises:
        Rejected: the clock is not usable, and `--after-term` is missing. Or a member objects as in
            `check_members`, and `--force` is missing.
    """
    header = backup.header
    membership = header.snapshot.membership
    now = time.time()
    if arguments.after_term is None:
        _check_clock(header, now)
    answers = _ask(arguments, [peer.address for peer in membership.peers.values()])
    objections = _objections(answers, membership, backup.last_term, header.last_index)
    if objections and not arguments.force:
        raise Rejected(
            f"{'; '.join(objections)}. A restore would create a second cluster with older data. "
            "To discard all writes after the backup, stop all nodes first. For a drill at an "
            "address that the cluster does not use, add --force"
        )
    terms = [report.term for report in answers.reports]
    terms += terms_set_aside(arguments.data_dir, backend_option(arguments))
    # An earlier term needs no step, which would only put the new term ahead of the clock. A term
    # above the limit comes from an attack.
    microseconds = int(now * 1e6)
    clock_term = microseconds if microseconds < MAX_RECOVERED_TERM else 0
    ahead = [term for term in terms if clock_term <= term <= MAX_RECOVERED_TERM]
    return max([arguments.after_term or 0, *ahead])


def _check_clock(header: BackupHeader, now: float) -> None:
    """Raise Rejected unless the Unix time `now` can order this restore after all earlier ones."""
    advice = (
        "or pass --after-term with the highest term since the backup, which `raftify-cli "
        "check-restore` prints. If this is the first restore or recovery since then, "
        f"{header.term} is sufficient"
    )
    if not header.time - _CLOCK_TOLERANCE <= now < MAX_RECOVERED_TERM / 1e6:
        raise Rejected(
            f"the clock of this machine ({datetime.fromtimestamp(now, UTC):%F %T} UTC) is before "
            "the time of the backup, or far in the future, so fencing tokens could repeat. Correct "
            f"the clock, {advice}"
        )
    # Until this time, each restore of the file would get the same term.
    seconds = (header.term + RECOVERY_TERM_STEP) / 1e6 - now
    if seconds > 0 and header.term <= MAX_RECOVERED_TERM:
        raise Rejected(
            "the cluster of the backup was itself restored or recovered a short time ago, or with "
            f"a wrong clock, so fencing tokens could repeat. Wait {seconds + 1:.0f} s, {advice}"
        )


def _objections(answers: _Answers, membership: Membership, term: int, index: int) -> list[str]:
    """Return why the data that ends at `index` in `term` must not become a new cluster."""
    objections = [
        f"it is unknown whether {address} has a leader or a newer log ({error})"
        for address, error in sorted(answers.refusals.items())
    ]
    with_leader = []
    for report in answers.reports:
        if report.cluster_fingerprint != fingerprint(membership.cluster_uid):
            objections.append(
                f"the node at {report.address} belongs to another cluster, which may have been "
                "recovered from this one"
            )
        elif report.leader_id:
            with_leader.append(report.address)
        elif (_last_term(report), report.last_index) > (term, index):
            objections.append(f"the member at {report.address} has a newer log")
    if with_leader:
        addresses = ", ".join(sorted(with_leader))
        objections.insert(0, f"the cluster is still running at {addresses}, and has a leader")
    return objections


def _last_term(report: NodeReport) -> int:
    """Return the term of a node's last entry. If that is unknown, its own term is the limit."""
    return report.term if report.last_term is None else report.last_term


def _survivor(arguments: argparse.Namespace) -> None:
    """Print the machine with the newest log. Raise Rejected unless `recover` is safe there."""
    logs = _read_logs(arguments.logs)
    best = _newest(logs)
    newest = logs[best]
    with_data = {name: log for name, log in logs.items() if log.index}
    if not with_data:
        raise Rejected("no machine has data: mount the disks, or restore a backup")
    if others := [n for n, log in with_data.items() if log.cluster_uid != newest.cluster_uid]:
        raise Rejected(
            f"{best} and {' '.join(others)} have logs of different clusters. If `recover` has "
            "already run, start that node. Otherwise pass only the files of one cluster"
        )
    # Learners are included, because a learner can have the newest log.
    members = [member for each in (*newest.voters, newest.learners) for member in each]
    answers = _ask(arguments, [*arguments.addresses, *(member.address for member in members)])
    _check_no_leader(logs, answers)
    compared = {log.node_id for log in with_data.values()}
    if omitted := [report.address for report in answers.reports if report.node_id not in compared]:
        raise Rejected(
            f"the node at {', '.join(omitted)} has data, which may be newer: add its LOG"
        )
    lost = [member for member in members if member.node_id not in compared]
    # If each set of voters still has a majority with data, the cluster can elect a leader and loses
    # no write. `recover` is then the wrong repair.
    if all(2 * sum(voter in lost for voter in each) < len(each) for each in newest.voters):
        raise Rejected("a majority has its data: start the nodes, check the secret and the network")
    _check_lost(logs, arguments.lost, lost)
    values = {"name": best, "term": newest.term, "index": newest.index}
    print_result(values, best, raw=arguments.raw)


def _check_restore(arguments: argparse.Namespace) -> None:
    """Check that a restore discards no data, and print the value for `--after-term`."""
    check_backup_argument(arguments.path)
    logs = _read_logs(arguments.logs)
    history = _read_history(arguments.history)
    with ProgressReport() as progress:
        backup = read_backup(arguments.path, progress.step("verifying"))
    header = backup.header
    answers = _ask(arguments, arguments.addresses)
    objections = []
    # If no machine has data, only the backup names the voters.
    sets = logs[_newest(logs)].voters or voter_sets(header.snapshot.membership)
    # --force overrides all checks at once. So all of them run, and the operator sees each objection
    # before adding the option.
    for check in (
        partial(_check_no_leader, logs, answers),
        partial(_check_lost, logs, arguments.lost),
        partial(_check_majority_is_known, sets, logs, answers.current, arguments.lost),
        partial(_check_nothing_is_newer, backup, logs, answers.reports),
    ):
        try:
            check()
        except Rejected as error:
            objections.append(str(error))
    if text := ". Also, ".join(objections):
        if not arguments.force:
            raise Rejected(f"{text}. To discard all writes after the backup, add --force")
        print_warning(text)
    terms = [report.term for report in answers.reports]
    terms += [term for log in (*logs.values(), *history) for term in (log.term, log.node_term)]
    # Only an attack leads to a term above the limit. It is ignored, because `restore` refuses it.
    highest = max((term for term in terms if term <= MAX_RECOVERED_TERM), default=0)
    print_result({"after_term": highest}, str(highest), raw=arguments.raw)


def _check_nothing_is_newer(
    backup: VerifiedBackup, logs: Logs, reports: Sequence[NodeReport]
) -> None:
    """Raise Rejected if a log belongs to another cluster, or has entries that the backup lacks.

    A shorter log has such entries if it ends in a higher term. For example, a leader that is cut
    off appends the entries 6 to 20 in term 2, and a backup with `--stale` contains them. Meanwhile,
    the other members commit the entries 6 to 10 in term 3.

    The reports count, too, because a running node can have appended entries after its LOG file was
    written.
    """
    names = {(fingerprint(log.cluster_uid), log.node_id): name for name, log in logs.items()}
    # The machine, the cluster, and the term and index of the last entry.
    found = [
        (name, fingerprint(log.cluster_uid), log.term, log.index)
        for name, log in logs.items()
        if log.index
    ]
    for report in reports:
        cluster = report.cluster_fingerprint
        name = names.get((cluster, report.node_id), report.address)
        found.append((name, cluster, _last_term(report), report.last_index))
    header = backup.header
    own = fingerprint(header.snapshot.membership.cluster_uid)
    others = {name for name, cluster, _, _ in found if cluster != own}
    # `initialize` repeats the `cluster_uid` for equal members, but not the `random_uid`.
    others |= {name for name, log in logs.items() if log.random_uid not in ("", header.random_uid)}
    created = f"{datetime.fromtimestamp(header.time, UTC):%F %T} UTC"
    objections = []
    if others:
        objections.append(
            f"the log of {' '.join(sorted(others))} belongs to another cluster than the backup of "
            f"{created}. Check the file with `raftify-cli verify`. The right file needs --force "
            "if the cluster was restored, recovered or created again after that time. But if an "
            "interrupted restore of this file has created the log, only start the nodes"
        )
    newer = [
        (term, index, name)
        for name, _, term, index in found
        if name not in others and (term > backup.last_term or index > header.last_index)
    ]
    if newer:
        term, index, _ = max(newer)
        objections.append(
            f"the log of {' '.join(sorted({name for *_, name in newer}))} has entries that the "
            f"backup lacks: the newest log ends at index {index} in term {term}, and the backup of "
            f"{created} at index {header.last_index} in term {backup.last_term}. To keep them, let "
            "the nodes run, or use `recover` if a majority is lost"
        )
    if objections:
        raise Rejected(". Also, ".join(objections))


def _read_history(path: Path) -> list[LogSummary]:
    """Return the summaries of the clusters that earlier restores and recoveries have created.

    A missing file is an error. Counting it as empty could let a new cluster repeat fencing tokens.
    """
    if not path.exists():
        raise Rejected(
            f"{path} is missing, so the earlier restores are unknown: check the clock of the "
            "machine that runs `restore`, and create the file empty"
        )
    lines = path.read_bytes().splitlines()
    return [LogSummary.decode(line, path) for line in lines if line.strip()]


def _check_majority_is_known(
    sets: Sequence[Sequence[LoggedMember]],
    logs: Logs,
    reports: Sequence[NodeReport],
    lost: Sequence[str],
) -> None:
    """Raise Rejected if the voters that nothing is known about could have elected a leader.

    A voter is known if it has a LOG file, has answered, or is named in `lost`.
    """
    known = {log.node_id for log in logs.values()}
    names = [*logs, *lost, *(report.address for report in reports)]
    for voters in sets:
        unknown = [v for v in voters if v.node_id not in known and not _is_named(v, names)]
        if 2 * len(unknown) > len(voters):
            raise Rejected(
                "it is unknown whether the cluster has a leader: there is no LOG and no answer of "
                f"{' '.join(sorted({voter.name for voter in unknown}))}"
            )


# -- set-aside -------------------------------------------------------------------------------


def add_set_aside(commands: Commands) -> None:
    command = add_command(
        commands,
        "set-aside",
        "rename a stopped node's data directory, so that it starts empty",
        _set_aside,
        details="The new name is DATA_DIR.old-TIME. Do not move it back: the node could vote with "
        "an old log. The command also accepts a corrupted log.",
    )
    command.add_argument("path", type=Path, metavar="DATA_DIR", help="log directory of the node")
    command.add_argument("--force", action="store_true", help="also after CommittedLogConflict")
    command.add_argument(
        "--ignore-missing", action="store_true", help="accept that DATA_DIR does not exist"
    )


def _set_aside(arguments: argparse.Namespace) -> None:
    """Rename the data directory of a stopped node.

    A node that must start without its data needs an empty directory, but the old data can be the
    last copy of some writes. So `set-aside` renames `data` to `data.old-TIME` instead of deleting
    it. This is not the `set_aside_log` of the storage, with which a node moves a copied log to the
    subdirectory `old-1`.

    The command deletes nothing, and does not open the log, so it also accepts a corrupted one. It
    refuses the directory of a running node, and a directory without files of raftify. After a log
    conflict, it needs `--force`.
    """
    path: Path = arguments.path.absolute()
    # A wrong path or a disk that is not mounted would leave the real data in its place.
    if not (path.exists() or arguments.ignore_missing):
        raise Rejected(
            f"{path} does not exist: check the path and the disk, or add --ignore-missing"
        )
    if _is_empty(path):
        print_result({"path": None}, f"{path} has no data", raw=arguments.raw)
        return
    # A wrong path must not rename the directory of another program.
    if not any(LOG_NAMES.fullmatch(child.name) for child in path.iterdir()):
        raise NotALogDirectory(f"{path} is not the data directory of a node")
    # A mount point cannot be renamed. For a link, only the link would get the new name, and the
    # node would then create its new directory outside the target of the link.
    if path.is_symlink() or os.path.ismount(path):  # on Windows, Path.is_mount needs 3.12
        raise ConfigError(f"{path} is a link or a mount point: move its content yourself")
    target = path.with_name(f"{path.name}.old-{datetime.now(UTC):%Y%m%dT%H%M%SZ}")
    # The lock fails if the node runs, and keeps it from starting during the rename.
    try:
        lock = DirectoryLock(path / LOCK_FILE)
    except StorageLocked as error:
        # The usual cause is the wrong machine, and the stop of its node could end the majority.
        raise StorageLocked(
            f"{path} belongs to a running node. Check that this is the right machine. "
            "Before you stop the node, ask `raftify-cli member can-stop`"
        ) from error
    try:
        if (path / SNAPSHOT_DIRECTORY / CONFLICT_FILE).exists() and not arguments.force:
            raise Rejected(
                f"{path} can have the only copy of some writes: see 'Contradicting logs' in "
                "docs/operations/recovery.md, and then add --force"
            )
        if sys.platform == "win32":  # Windows cannot rename a directory with an open file
            lock.release()
        with os_errors(path, "rename"):
            path.rename(target)
            sync_directory(path.parent)
    finally:
        lock.release()
    print_result({"path": str(target)}, f"the data is now in {target}", raw=arguments.raw)
