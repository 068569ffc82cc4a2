"""The tests for each exception of the framework also hold for those of the add-on."""

from __future__ import annotations

import inspect

import pytest

from raftify.errors import RaftifyError
from raftify.transport.interface import RemoteNode
from raftify_objects import errors
from tests.examples import test_http_status
from tests.transport import test_calls
from tests.transport.conftest import machines as machines  # noqa: PLC0414 - a fixture
from tests.transport.conftest import one as one  # noqa: PLC0414 - a fixture
from tests.transport.fakes import Running
from tests.transport.test_calls import remote as remote  # noqa: PLC0414 - a fixture
from tests.wire import test_codec

OWN_ERRORS = [
    kind
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if kind.__module__ == errors.__name__
]
pytestmark = pytest.mark.parametrize("kind", OWN_ERRORS)


def test_the_codec_preserves_the_class(kind: type[RaftifyError]) -> None:
    test_codec.TestErrors().test_each_class_is_preserved(kind)


@pytest.mark.real
async def test_a_call_preserves_the_class(
    one: Running, remote: RemoteNode, kind: type[RaftifyError]
) -> None:
    await test_calls.TestErrors().test_each_error_keeps_its_type(one, remote, kind)


def test_the_http_status_shows_whether_the_request_had_an_effect(kind: type[RaftifyError]) -> None:
    test_http_status.test_the_status_shows_whether_the_request_had_an_effect(kind)
