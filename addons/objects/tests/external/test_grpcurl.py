"""The commands of other-languages.md, with grpcurl and only the proto file."""

from __future__ import annotations

import re
import shlex
import shutil
import sysconfig
from pathlib import Path

import pytest

from addons.objects.tests.docs.manual import ADDON, DOCS
from tests.external.programs import require, run, started
from tests.support.ports import free_address

pytestmark = pytest.mark.real

PAGE = (DOCS / "guides/other-languages.md").read_text(encoding="utf-8")
INSTALL = "run `micromamba create -p DIR -c conda-forge grpcurl`, and add DIR/bin to PATH"
CERTIFICATES = """
raftify-cli certs init
raftify-cli certs issue alpha --host 127.0.0.1
raftify-cli certs issue shop --role client
"""


def blocks(language: str) -> list[str]:
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", PAGE)


@pytest.mark.parametrize("protection", ["secret", "certificates"])
async def test_grpcurl_calls_a_command_and_a_query(tmp_path: Path, protection: str) -> None:
    require("grpcurl", INSTALL)
    (tmp_path / "bank.py").write_text(blocks("python")[0])
    shutil.copy(ADDON / "protos/state_service.proto", tmp_path)
    address = free_address()
    issue, serve, function, *calls = (
        block.replace("127.0.0.1:7171", address) for block in blocks("sh")
    )
    if protection == "certificates":
        issue = CERTIFICATES
        serve = serve.replace("--secret-file raftify.secret", "--certs certs/alpha")
    scripts = shlex.quote(sysconfig.get_path("scripts"))
    prepare = f"set -e; cd {shlex.quote(str(tmp_path))}; PATH={scripts}:$PATH\n"
    await run("sh", "-c", prepare + issue)
    async with started("sh", "-c", f"{prepare}exec {serve.strip()} 2> member.log") as member:
        assert member.stdout is not None
        assert await member.stdout.readline(), (tmp_path / "member.log").read_text()
        try:
            for commands, shown in zip(calls, blocks("text"), strict=True):
                output = await run("sh", "-c", prepare + function + commands, succeeds=None)
                assert output.split() == shown.split()
        finally:
            member.terminate()  # its child processes end with it
            await member.wait()
