"""The commands in the README of the example `booking` work, in the given order."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from pathlib import Path

import aiohttp
import pytest

from addons.objects.tests.docs.manual import ADDON
from tests.docs.page_programs import run_curl
from tests.support.ports import free_ports
from tests.support.programs import program, read_until


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.skipif(shutil.which("curl") is None, reason="the README uses curl")
async def test_the_booking_service_charges_once(tmp_path: Path) -> None:
    """Its code has fixed ports, so a copy with free ones runs."""
    ports = dict(zip(("7171", "7172", "7173", "8001", "8002"), free_ports(5), strict=True))
    (copy := tmp_path / "booking").mkdir()
    for file in (ADDON / "examples/booking").glob("*.*"):
        text = file.read_text(encoding="utf-8")
        text = re.sub("|".join(ports), lambda port: str(ports[port[0]]), text)
        (copy / file.name).write_text(text, encoding="utf-8")
    text = (copy / "README.md").read_text(encoding="utf-8")
    text = text.replace("\\\n", "").replace("raftify-cli serve", "raftify.cli.main serve")
    commands = re.findall(r"^(?:raftify\.cli\.main|uvicorn) .*$", text, re.MULTILINE)
    *requests, charges = re.findall(r"^curl (.*)$", text, re.MULTILINE)
    async with contextlib.AsyncExitStack() as stack:
        running = [
            await stack.enter_async_context(program("-m", *command.split(), cwd=tmp_path))
            for command in commands
        ]
        for process, text in zip(running, [" serves "] * 3 + ["running on"] * 2, strict=True):
            await read_until(process, text)
        url = f"http://127.0.0.1:{ports['8001']}/events"
        events = (await stack.enter_async_context(aiohttp.request("GET", url))).content
        assert b'"12": null' in await events.readuntil(b"\n\n")
        statuses = [json.loads(await run_curl(request))["status"] for request in requests]
        assert statuses == ["reserved", "paying", "paying"]
        assert (await events.readuntil(b'"paid"')).endswith(b'"paid"')
        assert await run_curl(charges) == '["charged"]'
