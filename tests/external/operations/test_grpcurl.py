"""Another implementation of gRPC and TLS calls a protected node, with only the proto files."""

from __future__ import annotations

import json
import sys
from base64 import b64decode, b64encode
from pathlib import Path

import pytest

from tests.external.operations.machines import ROOT
from tests.external.programs import require, run, started
from tests.support.ports import free_address

pytestmark = [pytest.mark.release, pytest.mark.real]

CLI = Path(sys.executable).with_name("raftify-cli")
INSTALL = "run `micromamba create -p DIR -c conda-forge grpcurl`, and add DIR/bin to PATH"


async def protect(protection: str, folder: Path) -> list[str | Path]:
    """Issue the certificate of the client `shop`. Return the options of the node."""
    issue: list[str | Path] = [CLI, "certs", "issue", "--dir", folder]
    if protection == "secret":
        secret = folder.with_name("secret")
        await run(CLI, "secret", "--output", secret)
        await run(*issue, "shop", "--role", "client", "--secret-file", secret)
        return ["--secret-file", secret]
    await run(CLI, "certs", "init", "--dir", folder)
    await run(*issue, "shop", "--role", "client")
    await run(*issue, "alpha", "--host", "127.0.0.1")
    return ["--certs", folder / "alpha"]


@pytest.mark.parametrize("protection", ["secret", "certificates"])
async def test_grpcurl_proposes_and_queries(tmp_path: Path, protection: str) -> None:
    grpcurl, address, shop = require("grpcurl", INSTALL), free_address(), tmp_path / "certs/shop"
    options = await protect(protection, shop.parent)

    async def call(method: str, field: str, data: bytes) -> bytes:
        output = await run(
            grpcurl, "-cacert", shop / "ca.pem", "-cert", shop / "cert.pem",
            "-key", shop / "key.pem", "-import-path", ROOT / "protos",
            "-proto", "raft_service.proto", "-d", json.dumps({field: b64encode(data).decode()}),
            address, f"raftify.RaftService/{method}",
        )  # fmt: skip
        return b64decode(json.loads(output)["result"])

    async with started(
        CLI, "serve", "examples.memstore.store:HashStore", "--address", address,
        "--cluster", address, "--data-dir", tmp_path / "data", *options,
    ):  # fmt: skip
        await run(CLI, "status", address, "--certs", shop, "--wait", "60")
        entry = b'{"SetCommand":{"key":"fruit","value":"pear"}}'
        assert await call("Propose", "msg", entry) == b'"pear"'
        assert await call("Query", "data", b'{"GetQuery":{"key":"fruit"}}') == b'"pear"'
