"""The test tools behave like a node: each case has the same outcomes in four places.

The places are a plain instance, `MemoryCluster`, a node with a thread, and a node with a child
process. To add a case, add a line to `CASES`, and if necessary an action to `Bank`.

There are two intended differences. A plain instance raises an undeclared exception itself, so that
the test shows its stack. `Plain` turns it into the error that a node raises for it. And only the
test tools report a read that changes a record in place.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from addons.objects.tests.parity.bank import TENANT, Account, Bank, Overdrawn
from raftify import Config, ConfigError, QueryFailed, RaftifyError
from raftify.blocking.wrappers import FORMS, blocking_class
from raftify.errors import ProposalTooLarge
from raftify_objects import CommandFailed, blocking, context
from raftify_objects.server.node import ServedNode
from raftify_objects.state.definition import definition_of
from raftify_objects.testing import Clock, MemoryCluster
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]


@dataclass
class Raises:
    """An expected exception, with a part of its text."""

    kind: type[BaseException]
    text: str = ""


@dataclass
class Step:
    """A call of a command, a query or a method of `Place`, and its expected outcome."""

    method: str
    args: tuple[Any, ...]
    expected: object


def step(method: str, *args: object, gives: object = None) -> Step:
    return Step(method, args, gives)


def do(action: str, gives: object = None) -> Step:
    return step("do", action, gives=gives)


def look(action: str, gives: object = None) -> Step:
    return step("look", action, gives=gives)


def jobs(*log: str) -> Step:
    """Let the due jobs run, until they have written `log`."""
    return step("jobs", len(log), gives=list(log))


def effects(action: str, outcome: str) -> list[Step]:
    """Run `action` in a plain and in an `async` effect."""
    return [step("start_effects", action), jobs(outcome, outcome)]


ANN = step("add", "ann", 5, gives=5)
UNCHANGED = step("contents", gives=({"ann": Account(5)}, 1, []))
ENVIRONMENT = "2.67 1234 none"
VALUES = [1, 1.0, True, Decimal("1.50"), (b"", None), {1: {"a"}}, datetime(2030, 1, 1, tzinfo=UTC)]

CASES: dict[str, list[Step]] = {
    "results": [ANN, step("add", "ann", gives=6), step("account", "ann", gives=Account(6))],
    "values": [step("echo", value, gives=value) for value in VALUES],
    "values of queries": [step("echo_in_a_query", value, gives=value) for value in VALUES],
    "declared exceptions": [
        ANN,
        step("add", "ann", -7, gives=Raises(Overdrawn, "ann lacks 2")),
        step("account", "bob", gives=Raises(KeyError, "bob")),
        UNCHANGED,
    ],
    "a query changes a record in place": [
        ANN,
        look("change_in_place", Raises(QueryFailed, "it changes Bank.accounts['ann']")),
        UNCHANGED,
    ],
    "undeclared exceptions": [
        do("divide_by_zero", Raises(CommandFailed, "raised ZeroDivisionError")),
        look("divide_by_zero", Raises(QueryFailed, "raised ZeroDivisionError")),
        do("exit", Raises(CommandFailed, "raised SystemExit")),
        look("exit", Raises(QueryFailed, "raised SystemExit")),
        do("stop_iteration", Raises(CommandFailed, "raised StopIteration")),
        look("stop_iteration", Raises(QueryFailed, "raised StopIteration")),
    ],
    "exceptions that cannot be sent": [
        do("raise_an_object", Raises(CommandFailed, "cannot reach the caller")),
        look("raise_an_object", Raises(QueryFailed, "cannot reach the caller")),
        do("raise_much", Raises(CommandFailed, "Put less data into the exception")),
        look("raise_much", Raises(QueryFailed, "Put less data into the exception")),
    ],
    "invalid arguments": [
        step("add", 1, gives=Raises(ConfigError, "invalid argument `name`")),
        step("account", 1, gives=Raises(ConfigError, "invalid argument `name`")),
        step("add", gives=Raises(ConfigError, "missing a required argument")),
        step("echo", Path(), gives=Raises(ConfigError, "invalid argument `value`")),
        step("echo", [0] * 300_000, gives=Raises(RaftifyError, "invalid argument")),
    ],
    "large arguments": [
        step("note", "x" * (4 << 20), gives=Raises(ProposalTooLarge)),
        step("account", "x" * (4 << 20), gives=Raises(RaftifyError, "bytes")),
    ],
    "invalid results": [
        do("return_much", Raises(CommandFailed, "a log entry allows 2 MiB")),
        do("return_table", Raises(CommandFailed, "return a copy")),
        look("return_table", Raises(QueryFailed, "return a copy")),
        do("return_object", Raises(CommandFailed, "Logger")),
        look("return_object", Raises(QueryFailed, "Logger")),
    ],
    "invalid changes": [
        ANN,
        do("store_wrong_type", Raises(CommandFailed, "balance")),
        do("store_much", Raises(CommandFailed, "exceed 2 MiB")),
        do("misspell", Raises(CommandFailed, "use `count`")),
        step("add", "x" * 600, gives=Raises(RaftifyError, "key")),
        look("call_command", Raises(QueryFailed, "a read cannot call the command")),
        UNCHANGED,
    ],
    "inner commands": [
        ANN,
        do("catch_after_clear", Raises(CommandFailed, "caught Refused")),
        UNCHANGED,
        do("add_rows", 7),
        step("contents", gives=({"ann": Account(7)}, 2, [])),
    ],
    "changes in reads": [
        ANN,
        look("assign", Raises(QueryFailed, "Bank.count")),
        look("delete", Raises(QueryFailed, "Bank.accounts")),
        UNCHANGED,
    ],
    "shared objects": [
        ANN,
        do("share", Raises(CommandFailed, "copy.deepcopy")),
        UNCHANGED,
        do("share_a_part", Raises(CommandFailed, "copy.deepcopy")),
        do("copy"),
    ],
    "limits in hints": [do("break_a_limit", Raises(CommandFailed, "Bank.stock"))],
    "naive keys": [
        do("store_aware_key"),
        do("store_naive_key", Raises(CommandFailed, "zone")),
        do("delete_before_naive_bound", Raises(CommandFailed, "zone")),
        look("count_events", 1),
    ],
    "clocks": [
        do("log_in"),
        step("wait", 0.06),
        look("has_expired", gives=True),
        do("is_due_now", gives=True),
    ],
    "time limits": [
        step("compute", gives=Raises(CommandFailed, "time limit of 0.05 s")),
        step("compute_in_a_query", gives=Raises(QueryFailed, "time limit of 0.05 s")),
    ],
    "environment": [
        do("spoil"),
        look("spoil"),
        do("environment", ENVIRONMENT),
        look("environment", ENVIRONMENT),
    ],
    "environment of effects": [do("schedule_effects"), jobs(*[ENVIRONMENT] * 4)],
    "arguments and context of effects": effects("", "Account(balance=2, notes=[]) 36 2020"),
    "exceptions of effects": effects("raise", "Overdrawn: ann lacks 2"),
    "exits of effects": effects("exit", "SystemExit: 3"),
    "jobs": [
        do("cancel_timer", [True, False]),
        do("schedule_timer"),
        jobs("timer"),
        look("schedule_timer", Raises(QueryFailed, "only a running command")),
        do("call_effect", Raises(CommandFailed, "cannot call the effect")),
    ],
}


class Place:
    """Runs the methods of `Bank` on a node. With a `clock`, the test runs the jobs."""

    def __init__(self, node: Any, clock: Clock | None = None) -> None:
        self.node = node
        self.clock = clock

    def call(self, name: str, *args: Any) -> Any:
        run = self.node.call if name in definition_of(Bank).commands else self.node.read
        return run(getattr(Bank, name), *args)

    def jobs(self, count: int) -> list[str]:
        """Return the log when it has `count` lines."""
        if self.clock is not None:
            self.clock.advance(0)
            for effect in self.clock.effects:
                try:
                    result = effect.call()
                    result = asyncio.run(result) if inspect.iscoroutine(result) else result
                except (Overdrawn, SystemExit) as error:
                    effect.fail(error)
                else:
                    effect.succeed(result)
        else:
            revision = self.node.read(lambda _: context().revision)
            with closing(self.node.watch(after=revision)) as changes:
                while len(self.call("contents")[2]) < count:
                    next(changes)
        log: list[str] = self.call("contents")[2]
        return log

    def wait(self, seconds: float) -> None:
        """Let time pass without a command."""
        if self.clock is not None:
            self.clock.advance(seconds)
        else:
            time.sleep(seconds)

    def outcomes(self, steps: list[Step]) -> list[object]:
        """Return the result or the exception of each step, and then the contents of the state."""
        self.call("reset")
        outcomes: list[object] = []
        token = TENANT.set("caller")
        for each in (*steps, step("contents")):
            is_call = hasattr(Bank, each.method)
            run = partial(self.call, each.method) if is_call else getattr(self, each.method)
            try:
                outcomes.append(run(*each.args))
            except Exception as error:  # noqa: BLE001 - an outcome
                outcomes.append(error)
        TENANT.reset(token)
        return outcomes


class Plain(Place):
    def __init__(self) -> None:
        self.state = Bank()
        super().__init__(None, Clock(self.state))

    def call(self, name: str, *args: Any) -> Any:
        method = definition_of(Bank).method_of(getattr(Bank, name))
        assert method is not None
        try:
            return getattr(self.state, name)(*args)
        except BaseException as error:
            frames = traceback.walk_tb(error.__traceback__)
            has_begun = any(frame.f_code is method.function.__code__ for frame, _ in frames)
            if not has_begun or isinstance(error, (*method.raises, CommandFailed, QueryFailed)):
                raise
            return method.decode_result(method.encode_exception(error))


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Place]]:
    with ExitStack() as stack:
        stack.enter_context(patch.dict(FORMS))  # `blocking_class` adds its result
        kinds: dict[str, Any] = {"thread": blocking.Node, "child": blocking_class(ServedNode)}
        places = {}
        for name, create in kinds.items():
            address = free_address()
            node = create(
                Bank,
                address=address,
                cluster=address,
                data_dir=tmp_path_factory.mktemp(name),
                config=Config(tick_interval=0.01),
            )
            places[name] = Place(stack.enter_context(node))
        yield places


def describe(outcome: object) -> object:
    """Return a value that is equal only for equal types, texts and attributes."""
    if isinstance(outcome, Exception):
        # A plain instance checks the time limit after the method, so it does not know the line.
        text = re.sub(r"(time_limit=\.\.\.\)) \(at .*", r"\1", str(outcome))
        return type(outcome), text, vars(outcome)
    return repr(outcome)


@pytest.mark.parametrize("case", CASES)
def test_each_place_has_the_same_outcomes(nodes: dict[str, Place], case: str) -> None:
    steps = CASES[case]
    outcomes = {name: place.outcomes(steps) for name, place in nodes.items()}
    outcomes["plain instance"] = Plain().outcomes(steps)
    with MemoryCluster() as cluster:
        node = blocking.Node(Bank, address="a:1", cluster="a:1", data_dir="unused")
        outcomes["MemoryCluster"] = Place(node, cluster.clock).outcomes(steps)

    reference = outcomes["child"]
    for each, outcome in zip(steps, reference, strict=False):
        if isinstance(each.expected, Raises):
            assert isinstance(outcome, each.expected.kind)
            assert each.expected.text in str(outcome)
        else:
            assert repr(outcome) == repr(each.expected)
    for name, found in outcomes.items():
        assert list(map(describe, found)) == list(map(describe, reference)), name


def test_a_client_in_memory_refuses_a_result_like_a_real_one(nodes: dict[str, Place]) -> None:
    def outcome(address: str) -> object:
        client = blocking.Client(Bank, cluster=address)
        with client, pytest.raises(QueryFailed, match="does not fit") as caught:
            client.read(Bank.look, "return_9_mib")
        return describe(caught.value)

    for place in nodes.values():
        address = place.node.monitor.address
        with MemoryCluster():
            in_memory = outcome(address)
        assert in_memory == outcome(address)
