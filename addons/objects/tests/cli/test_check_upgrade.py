"""`check-upgrade` tries a release on a copy of the data."""

from __future__ import annotations

import asyncio
import gzip
import io
import json
import signal
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from addons.objects.tests.cli.shops import First
from raftify import Config
from raftify.cli.main import main
from raftify.config.secret import generate_secret
from raftify.errors import ConfigError
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from raftify_objects import blocking
from raftify_objects.cli.upgrade import check_upgrade, trial
from raftify_objects.state import context
from tests.support.ports import free_address

pytestmark = pytest.mark.real

SECRET = generate_secret()
RELEASES = "addons.objects.tests.cli.shops"
HANGING = f"""
import re
from raftify_objects import Migration, Table, each
from {RELEASES} import First

class Hang(Migration, version=2):
    prices: Table[str, float]

    @each("prices")
    def convert(self, item: str, price: float) -> None:
        print("not for the installer", flush=True)
        re.match("(a+)+b", "a" * 99)  # it holds the GIL

class Shop(First, version=2, migrations=[Hang]): ...
"""


@pytest.fixture
def _without_child(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the trial in this process and without its time limit, because an interpreter is slow."""

    async def run(state: str, source: Path, _directory: Path) -> check_upgrade.TrialOutcome:
        messages = io.StringIO()
        trial.run_trial(state, source, messages, 1)
        output = asyncio.StreamReader()
        output.feed_data(messages.getvalue().encode())
        return await check_upgrade._read_outcome(Mock(stdout=output), 1)

    monkeypatch.setattr(trial, "faulthandler", Mock())
    monkeypatch.setattr(check_upgrade, "_run_trial", run)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[blocking.Node[First]]:
    """A cluster with a secret, and so with TLS. The commands find it in the environment."""
    monkeypatch.setenv("RAFTIFY_SECRET", SECRET)
    address = free_address()
    config = Config(tick_interval=0.01, secret=SECRET)
    data = tmp_path / "data"
    with blocking.Node(First, address=address, cluster=address, data_dir=data, config=config) as n:
        n.call(First.add, "tea")
        n.call(First.rename, 1, "a@b")
        yield n


def address_of(site: blocking.Node[First]) -> str:
    (peer,) = site.raft.metrics().membership.peers.values()
    return peer.address


def last_backup_time(site: blocking.Node[First]) -> float:
    async def inspect() -> float:
        node = GrpcRemoteNode(address_of(site), Config(secret=SECRET))
        try:
            return (await node.inspect(timeout=60)).last_backup_time
        finally:
            await node.close()

    return asyncio.run(inspect())


@pytest.mark.slow
def test_a_cluster_and_its_backup(
    site: blocking.Node[First], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup = tmp_path / "backup"
    work = tmp_path / "work"
    work.mkdir()
    options = ["--json", "--keep-backup", str(backup), "--temp-dir", str(work)]
    assert main(["check-upgrade", f"{RELEASES}:Shop", address_of(site), *options]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["refusal"], result["way_back"]) == (None, "never")
    assert "the migration ExactPrices.convert" in result["passes"]
    assert result["skipped"] == ["ExactPrices names `drafts`, which this site does not have"]
    assert 0 < result["disk_bytes"] < min(result["free_bytes"].values())
    assert not [*work.iterdir()]
    assert last_backup_time(site)
    assert site.read(lambda shop: shop.prices["tea"]) == 1.1
    assert main(["verify", str(backup)]) == 0


@pytest.mark.usefixtures("_without_child")
def test_a_bad_record_in_a_backup_is_a_refusal(
    site: blocking.Node[First], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    site.call(First.rename, 2, "a@b")
    assert main(["backup", address_of(site), str(tmp_path / "backup")]) == 0
    assert main(["check-upgrade", f"{RELEASES}:Shop", str(tmp_path / "backup")]) == 1
    assert "would be refused: the build of the index Shop.by_mail has failed at the key 2" in (
        capsys.readouterr().out
    )
    assert main(["check-upgrade", f"{RELEASES}:Renumbered", str(tmp_path / "backup")]) == 1
    assert 'The converted record 3 is {"mail": "a@b"}' in capsys.readouterr().out


@pytest.mark.usefixtures("_without_child")
def test_jobs_that_would_lack_their_code_are_named(
    site: blocking.Node[First], capsys: pytest.CaptureFixture[str]
) -> None:
    site.call(First.add_later)
    assert main(["check-upgrade", f"{RELEASES}:First", address_of(site)]) == 0
    assert "Held" not in capsys.readouterr().out
    assert main(["check-upgrade", f"{RELEASES}:WithoutAdd", address_of(site)]) == 0
    assert "Held jobs: 1, because each needs the command `add`" in capsys.readouterr().out
    assert main(["check-upgrade", f"{RELEASES}:Shop", address_of(site)]) == 1
    assert "cannot run: 1, because each needs the command `add`" in capsys.readouterr().out


def test_a_lack_of_space_is_a_refusal(
    site: blocking.Node[First], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    outcome = check_upgrade.TrialOutcome(passes=["the copy"], growth_bytes=1024)

    async def run(*_: object) -> check_upgrade.TrialOutcome:
        return outcome

    monkeypatch.setattr(check_upgrade, "_run_trial", run)
    assert main(["check-upgrade", "shop:Shop", address_of(site)]) == 0
    assert "Disk: each member needs 4.0 KiB; the fullest one has" in capsys.readouterr().out
    assert not last_backup_time(site)  # the copy is deleted
    outcome.growth_bytes = 1 << 60
    assert main(["check-upgrade", "shop:Shop", address_of(site)]) == 1
    assert "has no room for" in capsys.readouterr().out
    assert main(["check-upgrade", "shop:Shop", address_of(site), "--insecure", "--timeout=1"]) == 3


@pytest.mark.slow
def test_a_migration_that_hangs_ends_with_the_time_limit(
    site: blocking.Node[First],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "hanging.py").write_text(HANGING)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(context, "DEFAULT_TIME_LIMIT", 0.5)
    assert main(["check-upgrade", "hanging:Shop", address_of(site), "--json"]) == 1
    out, err = capfd.readouterr()
    assert "has exceeded its time limit of 0.5 s" in json.loads(out)["refusal"]
    assert "Timeout" in err


@pytest.mark.slow
async def test_ctrl_c_prints_no_stack_of_the_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """A terminal sends SIGINT to both processes, and the child can get it first."""
    (tmp_path / "interrupted.py").write_text(
        "import os, signal\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it\n"
        "os.kill(os.getpid(), signal.SIGINT)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match="has no Shop"):
        await check_upgrade._run_trial("interrupted:Shop", tmp_path, tmp_path)
    assert "Traceback" not in capfd.readouterr().err
    assert signal.SIGINT not in signal.pthread_sigmask(signal.SIG_BLOCK, [])


@pytest.mark.usefixtures("_without_child")
def test_a_check_without_a_result_is_no_refusal(
    tmp_path: Path, free_port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check-upgrade", "shop:Shop", f"127.0.0.1:{free_port}", "--timeout=0.1"]) == 3
    assert main(["check-upgrade", "shop:Shop", str(tmp_path / "missing")]) == 2
    (tmp_path / "packed").write_bytes(gzip.compress(b""))
    assert main(["check-upgrade", f"{RELEASES}:Shop", str(tmp_path / "packed")]) == 2
    out, err = capsys.readouterr()
    assert not out
    assert "unpack it first" in err


@pytest.mark.usefixtures("_without_child")
def test_the_records_of_each_table_are_counted(
    site: blocking.Node[First], capsys: pytest.CaptureFixture[str]
) -> None:
    site.call(First.rename, 2, "a@b")
    assert main(["check-upgrade", f"{RELEASES}:WithMails", address_of(site)]) == 0
    assert [line for line in capsys.readouterr().out.splitlines() if "Records" in line] == [
        "Records in `mails`: no table before, 1 after",
        "Records in `prices`: 1 before, no table after",
        "Records in `users`: 2 before, 2 after",
    ]
