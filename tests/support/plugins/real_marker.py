"""A pytest plugin that fails a test if it uses a socket or a process without the marker `real`.

`make test-fast` selects its tests by this marker, so each missing marker would make it slower.
"""

from __future__ import annotations

import functools
import os
import socket
import subprocess
from collections.abc import Generator
from multiprocessing.process import BaseProcess
from typing import Any

import grpc
import pytest

#: gRPC opens its sockets in C, so its functions are listed besides those of `socket`.
_REAL_CALLS = [
    (socket.socket, "bind"),
    (socket.socket, "connect"),
    (grpc.aio, "server"),
    (grpc.aio, "insecure_channel"),
    (grpc.aio, "secure_channel"),
    (subprocess.Popen, "__init__"),
    (BaseProcess, "start"),
    (os, "fork"),
]
#: Tests of the suites in `raftify.testing` that start processes. The suites cannot have the marker,
#: because the projects of users do not define it.
_REAL_SUITE_TESTS = {
    "test_apply_is_deterministic_in_another_process",
    "test_writes_survive_a_kill_at_any_time",
    "test_writes_survive_a_kill_between_writes",
}

_called: set[str] = set()


def pytest_configure(config: pytest.Config) -> None:
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    for owner, name in _REAL_CALLS:
        if hasattr(owner, name):  # Windows has no `fork`
            patch.setattr(owner, name, _recorded(getattr(owner, name)))


def _recorded(function: Any) -> Any:
    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        _called.add(function.__qualname__)
        return function(*args, **kwargs)

    return call


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.name.partition("[")[0] in _REAL_SUITE_TESTS:
        item.add_marker("real")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _called.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    yield
    if _called and not any(mark.name in ("real", "long") for mark in item.iter_markers()):
        pytest.fail(
            f"The test or its fixtures called {', '.join(sorted(_called))}. Mark the test with "
            "`@pytest.mark.real`, because `make test-fast` must not wait for sockets or processes.",
            pytrace=False,
        )
