"""`raftify-cli serve` with one node."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from datetime import datetime
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftify import create_client
from raftify.cli.format import import_callable
from raftify.cli.main import main
from raftify.errors import (
    CommittedLogConflict,
    ConfigError,
    NodeRemoved,
    PeerRejected,
    StoreIdMismatch,
)
from raftify.storage import LogReader
from tests.support.cli_process import CliProcess
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.programs import program, read_until

pytestmark = pytest.mark.real
TALLY = "tests.support.machines:Tally"


@pytest.mark.slow
async def test_a_start_a_stop_and_the_exit_codes(tmp_path: Path, cli: CliProcess) -> None:
    address, data, config = free_address(), tmp_path / "data", tmp_path / "raftify.toml"
    config.write_text('cluster_id = "bank"\ntick_interval = -1')
    serve = ("serve", f"--address={address}", f"--cluster={address}", f"--data-dir={data}")
    async with program(
        "-m", "raftify.cli.main", *serve, TALLY, f"--config={config}", "--name=alpha",
        RAFTIFY_TICK_INTERVAL="0.01",
    ) as server:  # fmt: skip
        assert "became leader" in await read_until(server, f"alpha (node 1) serves {TALLY} at ")
        server.send_signal(signal.SIGUSR1)
        await read_until(server, " in _serve")
        async with create_client(address) as client:
            assert await client.propose(b"a") == b"a:1"
        for arguments, expected, message in [
            (["bank"], 2, "write package.module:Name"),
            (["pathlib:Path"], 2, "a subclass of raftify"),
            ([TALLY, "--certs="], 2, "--certs: the value must be a path, not ''"),
            ([TALLY, f"--config={config}"], 2, "tick_interval must be above 0"),
            ([TALLY], 2, str(data)),
            ([TALLY, f"--data-dir={tmp_path / 'other'}"], 1, address),
            ([], 2, "MODULE:CLASS"),
        ]:
            code, _, error = await cli.run(*serve, *arguments)
            assert (code, message in error) == (expected, True), error
        server.terminate()
        assert await server.wait() == 0
    with LogReader.open(data) as log:
        assert log.identity is not None
        assert (log.identity.cluster_id, log.membership.peers[1].name) == ("bank", "alpha")


@pytest.mark.slow
@pytest.mark.parametrize(
    "option",
    ["--listen-address=192.0.2.1:7171", "--http=192.0.2.1:7180", "--http=late.invalid:7180"],
)
async def test_a_missing_address_allows_a_restart(
    option: str, tmp_path: Path, cli: CliProcess
) -> None:
    """An address can arrive late at boot, and systemd does not restart after exit code 2."""
    address = free_address()
    serve = ("serve", f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}")
    code, _, error = await cli.run(*serve, TALLY, "--insecure", option)
    assert code == 1, error
    assert f"cannot listen on {option.partition('=')[2]}" in error


class WithPath(Tally):
    def __init__(self, path: Path) -> None:
        super().__init__()


@pytest.mark.slow
async def test_a_state_machine(tmp_path: Path, cli: CliProcess) -> None:
    address = free_address()
    serve = ("serve", f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}")
    for expected in (b"a:1", b"a:2"):
        async with program("-m", "raftify.cli.main", *serve, TALLY) as server:
            await read_until(server, f"serves {TALLY} at ")
            async with create_client(address) as client:
                assert await client.propose(b"a") == expected
            server.terminate()
            assert await server.wait() == 0
    for arguments, message in [
        ([f"{__name__}:WithPath"], "'path'"),
        (["raftify:AbstractStateMachine"], "abstract"),
    ]:
        code, _, error = await cli.run(*serve, *arguments)
        assert (code, message in error) == (2, True), error


@pytest.mark.slow
async def test_json_lines(tmp_path: Path, cli: CliProcess) -> None:
    address = free_address()
    serve = ("serve", TALLY, f"--address={address}", f"--cluster={address}", "--log-format=json")
    async with program("-m", "raftify.cli.main", *serve, f"--data-dir={tmp_path}") as server:
        output = await read_until(server, f'"address": "{address}"}}')
    lines = [json.loads(line) for line in output.splitlines()]
    assert any("became leader" in line.get("message", "") for line in lines)
    assert datetime.fromisoformat(lines[0]["time"]).tzinfo is not None
    code, _, error = await cli.run(*serve, "--data-dir=data", "--console")
    assert (code, json.loads(error)["level"]) == (2, "ERROR")


@pytest.mark.parametrize("kind", [NodeRemoved, PeerRejected, StoreIdMismatch, CommittedLogConflict])
def test_data_that_needs_an_operator_has_exit_code_2(
    kind: type[Exception], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("raftify.cli.serve._run_node", AsyncMock(side_effect=kind("the reason")))
    monkeypatch.setattr("raftify.cli.serve.configure_logs", Mock())
    assert main(["serve", TALLY, "--address=a:1", "--cluster=a:1", "--data-dir=data"]) == 2
    assert "the reason" in capsys.readouterr().err


class CancelsMainTask(Tally):
    def __init__(self) -> None:
        super().__init__()
        task = asyncio.current_task()
        assert task is not None
        task.cancel()


class ExitsInCallback(Tally):
    def __init__(self) -> None:
        super().__init__()
        asyncio.get_running_loop().call_soon(sys.exit, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "cause"),
    [("CancelsMainTask", b"CancelledError"), ("ExitsInCallback", b"SystemExit")],
)
async def test_an_end_without_a_signal_is_a_failure(
    machine: str, cause: bytes, tmp_path: Path
) -> None:
    address = free_address()
    serve = ("serve", f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}")
    async with program("-m", "raftify.cli.main", *serve, f"{__name__}:{machine}") as server:
        output, _ = await server.communicate()
    assert server.returncode == 1
    assert cause in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "as_module"), [(TALLY, True), (TALLY, False), ("own:Own", False)]
)
async def test_files_in_the_current_directory_replace_no_library(
    tmp_path: Path, state: str, as_module: bool
) -> None:
    """An installed class must not add the directory at all: libraries try optional imports."""
    for name in ("msgspec", *([] if state == "own:Own" else ["brotli"])):
        (tmp_path / f"{name}.py").write_text(f"raise SystemExit('imported {name}')")
    (tmp_path / "own.py").write_text("from tests.support.machines import Tally as Own")
    script = Path(sys.executable).with_name("raftify-cli")
    start = ["-m", "raftify.cli.main"] if as_module else [str(script)]
    address = free_address()
    async with program(
        *start, "serve", state,
        f"--address={address}", f"--cluster={address}", "--data-dir=data",
        f"--http={free_address()}",
        cwd=tmp_path, PYTHONDONTWRITEBYTECODE="yes",  # a fork would have the libraries already
    ) as server:  # fmt: skip
        await read_until(server, "node 1 serves")


def test_a_directory_that_all_users_can_change_is_not_searched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shared_module.py").write_text("class Own: ...")
    tmp_path.chmod(0o1777)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="all users can put code into the current directory"):
        import_callable("shared_module:Own")


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["json:loads", "asyncio:open_connection", "pathlib:Path"])
async def test_setup_must_be_a_plain_function_without_arguments(tmp_path: Path, setup: str) -> None:
    address = free_address()
    options = (f"--address={address}", f"--cluster={address}", f"--data-dir={tmp_path}")
    async with program(
        "-m", "raftify.cli.main", "serve", TALLY, *options, f"--setup={setup}"
    ) as server:
        await read_until(server, "--setup must be a plain function")
        assert await server.wait() == 2
