"""`raftify-cli jobs`, and the jobs in `status` and in the metrics, with a real node."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from addons.objects.tests.support.states import stored_job
from raftify import Config, Raft, TlsConfig, create_client
from raftify.cli.main import EXIT_FAILED, EXIT_OK, EXIT_USAGE
from raftify.errors import PermissionDenied, RaftifyError
from raftify.monitoring import export_metrics
from raftify.transport.connection.authority import Authority
from raftify_objects import Cron, EffectFailure, Node, State, command, context, effect
from raftify_objects.cli.describe.tables import query_pages
from raftify_objects.cli.jobs.command import _described, _print_job
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.jobs.operation import operate_request
from raftify_objects.jobs.steps import Survived
from raftify_objects.store.jobs import JobRecord, Jobs, JobState, Pauses
from raftify_objects.store.pages import PageRequest
from tests.support.cli_process import CliProcess
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.simulation import until

pytestmark = [pytest.mark.slow, pytest.mark.real]


@dataclass
class Receipt:
    number: int


@dataclass
class Stamp:
    cents: int = 95


@effect(attempts=1)
async def post_letter(to: str, stamp: Stamp) -> Receipt:
    raise ConnectionError("no \x1broute")


class Mailer(State):
    @command
    def post(self, count: int) -> None:
        for number in range(count):
            context().schedule(None, post_letter, "ann", Stamp()).named(f"mail-{number}")
        later = context().schedule(datetime(2999, 1, 1, tzinfo=UTC), post_letter, "bob", Stamp())
        later.then(Mailer.posted, 7).named("later")

    @command
    def posted(self, outcome: Receipt | EffectFailure, order: int) -> None: ...


def mailer(
    address: str, data_dir: Path, tls: TlsConfig | None = None, *, pause_jobs: bool = False
) -> Node[Mailer]:
    config = Config(tick_interval=0.01, tls=tls)
    return Node(
        Mailer,
        address=address,
        cluster=address,
        data_dir=data_dir,
        config=config,
        pause_jobs=pause_jobs,
    )


@pytest.fixture(autouse=True)
def count_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify_objects.jobs.operation._INTERVAL", 0.02)
    monkeypatch.setattr("raftify.health.problems._CHECK_INTERVAL", 0.02)
    monkeypatch.setattr("raftify_objects.store.pages._PAGE_BYTES", 1)  # one job in each page


async def post(node: Node[Mailer], count: int, *, earlier: int = 0) -> None:
    def have_failed() -> bool:
        with closing(node.raft.state_machine().reader()) as reader:
            return Jobs(reader).counts() == (1, earlier + count)

    await node.call(Mailer.post, count)
    await until(have_failed, 20)


async def test_an_operator_handles_dead_letters_and_resumes_after_each_restore(
    tmp_path: Path, cli: CliProcess
) -> None:
    address, backup = free_address(), tmp_path / "backup"
    started = datetime.now(UTC).replace(microsecond=0)
    async with mailer(address, tmp_path / "data") as node:
        await post(node, 3)
        assert await cli.run("jobs", "drop", address, "mail-0") == (0, "mail-0 is dropped\n", "")
        assert "no dead letter" in await cli.run_rejected("jobs", "retry", address, "later")
        assert "no job" in await cli.run_rejected("jobs", "drop", address, "mail-0")
        assert (await cli.run("jobs", "drop", address))[0] == EXIT_USAGE
        _, out, _ = await cli.run("jobs", "retry", address, "--all")
        assert out == "mail-1 will run again\nmail-2 will run again\n"
        await post(node, 1, earlier=2)
        code, out, err = await cli.run("jobs", "list", address, "--limit=1")
        assert (code, err) == (
            EXIT_OK,
            "warning: there are more than 1 jobs: --limit 0 shows all\n",
        )
        lines = [line.strip() for line in out.splitlines()]
        assert started <= datetime.fromisoformat(lines.pop(2).removeprefix("failed: "))
        assert lines.pop().startswith("error: ConnectionError: no \ufffdroute (at test_jobs.py:")
        assert lines == [
            "dead     mail-0",
            'effect: post_letter {"stamp": {"cents": 95}, "to": "ann"}',
            "attempts: 1",
        ]
        assert (await cli.run("jobs", "drop", address, "--all"))[1].count("is dropped") == 3
        await cli.run_json("backup", address, backup)
    job = await cli.run_json("jobs", "list", backup)
    assert (job["time"], job["arguments"]) == ("2999-01-01T00:00:00+00:00", {"order": 7})
    for name in "first", "second":
        # The second backup is that of a cluster which was just restored.
        options = ("--data-dir", tmp_path / name, "--address", address, "--after-term=0")
        await cli.run_json("restore", backup, *options)
        async with mailer(address, tmp_path / name) as node:
            await until(lambda: "jobs are paused" in str(node.raft.metrics().problems), 20)
            code, out, _ = await cli.run("status", address)
            assert code == EXIT_FAILED
            assert "jobs: 1 waiting, 0 late, 0 dead, paused\n" in out
            with export_metrics(node.raft, registry := CollectorRegistry()):
                families = await asyncio.to_thread(list, registry.collect())
            assert [f.samples[0].value for f in families if "jobs" in f.name] == [1, 0, 0, 1]
            assert await cli.run_json("jobs", "resume", address) == {
                "paused": False,
                "function": None,
            }
            await until(lambda: "jobs are paused" not in str(node.raft.metrics().problems), 20)
            jobs = (await cli.run_json("status", address))["jobs"]
            assert jobs == {
                "waiting": 1,
                "late": 0,
                "dead": 0,
                "is_paused": False,
                "paused_functions": [],
            }
            backup.unlink()  # a restored cluster does not replace the backup of its predecessor
            await cli.run_json("backup", address, backup)


async def test_an_operator_pauses_and_drops_the_jobs_of_a_function(
    tmp_path: Path, cli: CliProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.interventions._DROP_JOBS", 2)
    address = free_address()
    function = "--function=post_letter"
    async with mailer(address, tmp_path, pause_jobs=True) as node:
        await node.call(Mailer.post, 4)
        await until(lambda: "--pause-jobs" in str(node.raft.metrics().problems), 20)
        assert "no command or effect" in await cli.run_rejected(
            "jobs", "pause", address, "--function=post_leter"
        )
        for arguments in ("pause", "--function="), ("drop", function, "--all"):
            assert (await cli.run("jobs", arguments[0], address, *arguments[1:]))[0] == EXIT_USAGE
        _, out, _ = await cli.run("jobs", "pause", address, function)
        assert out == "the jobs of `post_letter` are paused\n"
        _, out, err = await cli.run("jobs", "resume", address)
        assert out == "jobs are resumed\n"
        assert "jobs are paused by an operator for `post_letter`" in err
        await until(lambda: "--pause-jobs" not in str(node.raft.metrics().problems), 20)
        code, out, _ = await cli.run("status", address)
        assert code == EXIT_OK
        assert "jobs: 5 waiting, 0 late, 0 dead; paused functions: post_letter\n" in out
        with export_metrics(node.raft, registry := CollectorRegistry()):
            families = await asyncio.to_thread(list, registry.collect())
        (sample,) = (s for f in families if f.name.endswith("function_paused") for s in f.samples)
        assert sample.labels.items() >= {"function": "post_letter", "cause": "operator"}.items()
        _, out, _ = await cli.run("jobs", "list", address)
        assert out.count("paused: by an operator") == 5
        assert "attempts" not in out
        _, out, _ = await cli.run("jobs", "drop", address, function)
        assert out == (
            "the jobs of `post_letter` are dropped (5); the `then` of 1 gets an EffectFailure\n"
        )


async def test_the_list_has_the_periodic_commands(tmp_path: Path, cli: CliProcess) -> None:
    class Yearly(State):
        @command(every=Cron("0 0 1 1 *", "UTC"))
        def renew(self) -> None: ...

    def has_begun() -> bool:
        with closing(node.raft.state_machine().reader()) as reader:
            return bool(Jobs(reader).periods())

    address, config = free_address(), Config(tick_interval=0.01)
    node = Node(Yearly, address=address, cluster=address, data_dir=tmp_path, config=config)
    async with node:
        await until(has_begun, 20)
        _, out, _ = await cli.run("jobs", "list", address)
    *lines, time = (line.strip() for line in out.splitlines())
    assert lines == ["periodic periodic:renew", "command: renew", "every: 0 0 1 1 * UTC"]
    assert time.endswith("-01-01T00:00:00+00:00")


async def test_each_client_can_list_jobs_and_only_an_administrator_can_change_them(
    tmp_path: Path, cli: CliProcess
) -> None:
    address, authority = free_address(), Authority.create(tmp_path / "certs")
    tls = TlsConfig(directory=authority.issue("node", "member", hosts=["127.0.0.1"]))
    reader, client, admin = (
        f"--certs={authority.issue(role, role)}" for role in ("read-only", "client", "admin")
    )
    async with mailer(address, tmp_path / "data", tls) as node:
        await post(node, 1)
        assert "mail-0" in (await cli.run("jobs", "list", address, reader))[1]
        await cli.run_rejected("jobs", "drop", address, "mail-0", reader)
        for action in "pause", "resume":
            error = await cli.run_rejected("jobs", action, address, client)
            assert "only an administrator" in error
        assert (await cli.run_json("jobs", "drop", address, "mail-0", admin))["name"] == "mail-0"


async def test_only_an_administrator_sees_the_arguments_and_errors_of_jobs(
    tmp_path: Path, cli: CliProcess
) -> None:
    address, authority = free_address(), Authority.create(tmp_path / "certs")
    tls = TlsConfig(directory=authority.issue("node", "member", hosts=["127.0.0.1"]))
    async with mailer(address, tmp_path / "data", tls) as node:
        await post(node, 1)
        admin = f"--certs={authority.issue('admin', 'admin')}"
        output = (await cli.run("jobs", "list", address, admin, "--json"))[1]
        job = json.loads(output.splitlines()[0])
        assert job["effect_arguments"]
        assert job["error"]
        # A stale list lacks them, and names a way that needs no leader either.
        assert "backup --stale" in (await cli.run("jobs", "list", address, admin, "--stale"))[2]
        backup = str(tmp_path / "stale.backup")
        assert (await cli.run("backup", address, backup, admin, "--stale"))[0] == EXIT_OK
        output = (await cli.run("jobs", "list", backup, "--json"))[1]
        assert json.loads(output.splitlines()[0]) == job
        stored = stored_job(node.raft.state_machine(), "mail-0")
        assert stored is not None
        request = PageRequest(has_jobs=True).encode()
        for role in "read-only", "client":
            config = Config(tls=TlsConfig(directory=authority.issue(role, role)))
            async with create_client(address, config=config) as client:
                for forbidden in request, operate_request(Survived(1)):
                    with pytest.raises(PermissionDenied):
                        await ClientCalls(client).request(forbidden)
                page = await client.query(request)
                status = repr((await client.admin.inspect(), await client.get_cluster_view()))
            assert b"mail-0" in page
            assert stored.effect_call not in page
            assert b"ConnectionError" not in page + status.encode()


async def test_a_command_names_the_kind_of_cluster_that_it_needs(
    tmp_path: Path, cli: CliProcess
) -> None:
    address = free_address()
    config = Config(tick_interval=0.01)
    async with Raft.open(
        Tally(), address=address, cluster=address, data_dir=tmp_path, config=config
    ):
        for action in ("list", "resume"):
            error = await cli.run_rejected("jobs", action, address)
            assert "this command needs a cluster of a State class" in error


async def test_the_list_sends_no_request_to_another_kind_of_service() -> None:
    """Its handler could take the request for a write."""
    client = AsyncMock()
    client.query.return_value = b"of another program"
    with pytest.raises(RaftifyError):
        await query_pages(client)(PageRequest(has_jobs=True))
    client._on_leader.assert_not_called()


def test_a_name_is_quoted_for_the_shell(capsys: pytest.CaptureFixture[str]) -> None:
    job = _described(JobRecord("$(reboot)", "", (0, 0), 0, "post"), Pauses())
    _print_job(job, raw=False)
    assert capsys.readouterr().out.splitlines()[0].endswith(" '$(reboot)'")


def test_a_job_that_cannot_run_is_not_shown_as_running() -> None:
    job = JobRecord("mail", "", (0, 0), 0, "post", state=JobState.RUNNING)
    assert _described(job, Pauses())["state"] == "running"
    assert _described(job, Pauses(), can_run=False)["state"] == "started"


def test_a_failed_job_of_a_worker_shows_its_next_attempt(
    capsys: pytest.CaptureFixture[str],
) -> None:
    job = JobRecord("pdf", "", (0, 0), 0, state=JobState.DELAYED, retry_at=5, attempts=6)
    _print_job(_described(job, Pauses(), clock_offset=60) | {"workers": True}, raw=False)
    out = capsys.readouterr().out
    assert "worker: none runs it now" in out
    assert "next_attempt: 1970-01-01T00:01:05+00:00" in out
