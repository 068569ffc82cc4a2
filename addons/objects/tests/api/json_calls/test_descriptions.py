"""What a caller without the class learns about methods and exceptions."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import date

import pytest

from raftify_objects import NotUnique, State, query
from raftify_objects.api.json_rpc import _status_of_exception
from raftify_objects.cli.call.command import _print_method
from raftify_objects.host.grpc_services import StatusCode
from raftify_objects.leader.calls.json_calls import JsonAnswer, _describe
from raftify_objects.state.definition import definition_of
from raftify_objects.values.json_calls import show_exception


@dataclass
class Visit:
    name_of_the_visitor: str
    reason_for_the_visit: str = ""
    days: list[date] = field(default_factory=list)


class Reception(State):
    @query
    def check(self, visit: Visit) -> Visit:
        return visit


def test_the_listing_has_short_lines_and_marks_the_defaults_of_arguments(
    capsys: pytest.CaptureFixture[str],
) -> None:
    _print_method(_describe(definition_of(Reception).queries["check"]), raw=False)
    assert capsys.readouterr().out.splitlines() == [
        "query    check(visit: {name_of_the_visitor: str, reason_for_the_visit: str = ...,",
        "             days: list[date] = ...})",
        "             -> {name_of_the_visitor: str, reason_for_the_visit: str, days: list[date]}",
    ]


def test_a_declared_duplicate_keeps_its_status_and_shows_no_internals() -> None:
    assert show_exception(NotUnique("twice")) == {"args": ["twice"], "attributes": {}}
    answer = JsonAnswer(text="{}", classes=["NotUnique", "CommandFailed"], message="twice")
    assert _status_of_exception(answer).code is StatusCode.ALREADY_EXISTS
