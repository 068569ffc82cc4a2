"""The real `sentry-sdk` gets the records. It patches its process, so another program runs it."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from addons.objects.tests.server.logs import buggy
from addons.objects.tests.server.logs.buggy import Buggy
from addons.objects.tests.support.states import line_of
from tests.support.ports import free_address
from tests.support.programs import program

pytestmark = [pytest.mark.slow, pytest.mark.real]

#: For each event with a stack: its exception class, the function, and the text of the line.
EXPECTED = [
    ("KeyError", Buggy.buy, 'return {"rice": len(card)}["tea"]'),
    ("ZeroDivisionError", Buggy.average, "return 1 / (self.count - self.count)"),
    ("TimeoutError", Buggy.loop, "while True: pass"),
    ("ExceptionGroup", Buggy.log_group, "raise ExceptionGroup("),
    ("SoldOutError", Buggy.expire, 'raise SoldOutError("late")'),
    ("ConnectionError", buggy.charge, "raise ConnectionError(len(card))"),
    ("TimeoutError", buggy.wait_for_provider, "await asyncio.Event().wait()"),
]


@pytest.mark.parametrize(
    ("mode", "variable"),
    [
        ("thread", "DSN_IN_SETUP"),
        ("child", "DSN_IN_SETUP"),
        pytest.param("child", "DSN_AT_IMPORT", marks=pytest.mark.release),
    ],
)
async def test_each_bug_is_one_event_with_its_source(
    tmp_path: Path, mode: str, variable: str
) -> None:
    events: list[dict[str, Any]] = []
    is_complete = asyncio.Event()

    async def receive(request: web.Request) -> web.Response:
        items = map(json.loads, (await request.read()).splitlines())
        events.extend(item for item in items if "exception" in item)
        if len(events) >= len(EXPECTED):
            is_complete.set()
        return web.Response()

    application = web.Application()
    application.router.add_post("/api/1/envelope/", receive)
    arguments = buggy.__file__, free_address(), str(tmp_path), mode
    async with TestServer(application) as server:
        environment = {variable: f"http://key@127.0.0.1:{server.port}/1"}
        async with program(*arguments, **environment) as process:
            await asyncio.wait_for(is_complete.wait(), 30)
            output = (await process.communicate(b"\n"))[0].decode()
    assert process.returncode == 0, output

    found = {}
    for event in events:
        assert event["level"] == "error"
        error = event["exception"]["values"][-1]
        frame = [f for f in error["stacktrace"]["frames"] if f["abs_path"] == buggy.__file__][-1]
        found[frame["function"]] = error["type"], frame["lineno"], frame["context_line"]
    assert len(events) == len(found) == len(EXPECTED)
    for kind, function, text in EXPECTED:
        name = function.__name__  # type: ignore[attr-defined]
        assert found[name][:2] == (kind, line_of(function, text))
        assert text in found[name][2]
    assert "secret" not in json.dumps(events)
    assert output.count("record: the order has failed") == 1
