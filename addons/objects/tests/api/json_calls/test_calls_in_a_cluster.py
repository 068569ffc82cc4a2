"""JSON calls in a simulated cluster: failovers, keys, and calls that fail alone."""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID, uuid4

import pytest

from addons.objects.tests.api.json_calls.kiosk import Kiosk, SoldOut
from addons.objects.tests.support.states import Members, replicated, spend
from raftify.callers import Caller
from raftify.cli.main import make_parser
from raftify.errors import (
    ConfigError,
    OutcomeUnknown,
    PermissionDenied,
    QueryFailed,
    UnsupportedCommand,
)
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Locks, command
from raftify_objects.api.json_calls import JsonCommands, read_json, read_methods
from raftify_objects.cli.call import command as command_line
from raftify_objects.errors import CommandFailed, KeyReused
from raftify_objects.leader.calls.json_calls import JsonAnswer
from raftify_objects.state.definition import definition_of

SHOP = Caller("shop", is_administrator=False)
OPERATOR = Caller("operator", is_administrator=True)


class LockedKiosk(Kiosk, Locks):
    pass


class SlowKiosk(Kiosk):
    @command
    def slow(self) -> None:
        spend(3)


@dataclass
class Box:
    item: str
    count: int = 1

    def __post_init__(self) -> None:
        self.item = self.item.lower()


@dataclass
class Pairs:
    count: int

    def __post_init__(self) -> None:
        self.count *= 2


@dataclass
class Parcel:
    number: UUID = field(default_factory=uuid4)


class BoxKiosk(Kiosk):
    @command
    def unpack(self, box: Box) -> int:
        return self.deliver(box.item, box.count)

    @command
    def add_pairs(self, pairs: Pairs) -> int:
        return self.deliver("socks", pairs.count)

    @command
    def accept(self, parcel: Parcel) -> int:
        return self.deliver("parcels")


async def call(
    node: SimulatedNode[Any],
    name: str,
    arguments: str = "",
    key: str | None = None,
    *,
    caller: Caller = OPERATOR,
    is_administrator: bool = False,
) -> JsonAnswer:
    """Send a command through `node`, for `caller`."""

    async def send(raft: Any) -> JsonAnswer:
        commands = JsonCommands(raft, caller, is_administrator=is_administrator)
        return await commands.call(name, arguments, key, 10)

    return await node.call(send)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
@replicated(Kiosk)
async def test_each_command_takes_effect_once_across_a_failover(
    members: Members, seed: int
) -> None:
    leader, follower, _ = await members.roles()
    results: list[int] = []
    has_begun = asyncio.Event()

    async def deliver(raft: Any) -> None:
        commands = JsonCommands(raft, OPERATOR, is_administrator=False)

        async def repeatedly() -> None:
            for _ in range(5):
                answer = await commands.call("deliver", '{"item": "tea"}', None, 30)
                results.append(json.loads(answer.text))
                has_begun.set()

        await asyncio.gather(*(repeatedly() for _ in range(8)))

    calls = asyncio.create_task(follower.call(deliver))
    await has_begun.wait()
    leader.crash()
    await calls
    assert sorted(results) == [*range(1, 41)]
    assert await members.read(follower, Kiosk.count, "tea") == 40


@replicated(BoxKiosk, 1)
async def test_a_key_compares_the_arguments_after_their_constructors(members: Members) -> None:
    node = await members.cluster.leader()

    async def python(key: str, *args: Any) -> Any:
        return await members.callers[node].run(lambda own: own.with_options(key=key).call(*args))

    assert await python("a", BoxKiosk.unpack, Box("Tea")) == 1
    assert (await call(node, "unpack", '{"box": {"item": "Tea"}}', "a")).text == "1"
    assert (await call(node, "unpack", '{"box": {"item": "Tea"}}', "b")).text == "2"
    assert await python("b", BoxKiosk.unpack, Box("Tea")) == 2

    # Both callers send the number 2, but the command would get 2 from one and 4 from the other.
    assert await python("c", BoxKiosk.add_pairs, Pairs(1)) == 2
    with pytest.raises(KeyReused):
        await call(node, "add_pairs", '{"pairs": {"count": 2}}', "c")
    assert (await call(node, "add_pairs", '{"pairs": {"count": 2}}', "d")).text == "6"
    with pytest.raises(KeyReused):
        await python("d", BoxKiosk.add_pairs, Pairs(1))

    # The same JSON is a repetition, although the constructor gives another value each time.
    for text in ('{"parcel": {}}', '{ "parcel":{ } }'):
        assert (await call(node, "accept", text, "e")).text == "1"


@replicated(Kiosk)
async def test_python_and_json_share_the_keys(members: Members) -> None:
    _, follower, other = await members.roles()

    async def python(key: str, *args: Any) -> Any:
        return await members.callers[other].run(lambda node: node.with_options(key=key).call(*args))

    assert (await call(follower, "deliver", '{"item": "tea"}', "a")).text == "1"
    assert await python("a", Kiosk.deliver, "tea", 1) == 1
    assert await python("b", Kiosk.deliver, "tea") == 2
    try:
        assert (await call(other, "deliver", '{"count": 1, "item": "tea"}', "b")).text == "2"
    except KeyReused:
        pytest.fail("the repetition in JSON counts as another call")
    with pytest.raises(KeyReused):
        await call(other, "deliver", '{"item": "cake"}', "b")

    with pytest.raises(SoldOut):
        await python("c", Kiosk.sell, "tea", 3)
    await members.call(other, Kiosk.deliver, "tea")
    answer = await call(follower, "sell", '{"item": "tea", "count": 3}', "c")
    assert answer.classes == ["SoldOut", "LookupError", "Exception"]
    assert json.loads(answer.text)["attributes"] == {"item": "tea", "left": 2}

    # The command has run, so the error must not say that it had no effect.
    await python("d", Kiosk.without_json)
    with pytest.raises(OutcomeUnknown, match="has run"):
        await call(follower, "without_json", "", "d")


@replicated(Kiosk, 1)
async def test_an_invalid_json_call_fails_alone_and_names_the_argument(members: Members) -> None:
    (node,) = await members.roles()
    offers = ",".join(["{}"] * 300_000)
    refused = [
        ("deliver", '{"item": ', ConfigError, "not valid JSON"),
        ("deliver", '{"item": 5}', ConfigError, "`item`"),
        ("deliver", '{"item": "a", "amount": 5}', ConfigError, "`amount`"),
        ("deliver", '{"item": "a", "count": -1}', ConfigError, "`count`"),
        ("offer", '{"offers": [{"item": "a", "price": "-1"}]}', ConfigError, "`offers.*negative"),
        ("offer", f'{{"offers": [{offers}]}}', ConfigError, "`offers`.*250,000"),
        ("delivre", "", UnsupportedCommand, "use 'deliver'"),
        ("without_json", "", CommandFailed, "no JSON form.*no effect"),
        ("bulky", "", CommandFailed, "as JSON.*no effect"),
        ("write_off", "not even JSON", PermissionDenied, "is internal"),
    ]
    calls = [call(node, name, arguments, f"key of {name}") for name, arguments, _, _ in refused]
    *failures, last = await asyncio.gather(
        *calls, call(node, "deliver", '{"item": "tea"}'), return_exceptions=True
    )
    for failure, (_, _, kind, pattern) in zip(failures, refused, strict=True):
        assert isinstance(failure, Exception)
        with pytest.raises(kind, match=pattern):
            raise failure
    assert last == JsonAnswer("1")
    assert await members.read(node, lambda kiosk: dict(kiosk.stock)) == {"tea": 1}
    with pytest.raises(ConfigError, match="`item`"):
        await node.call(lambda raft: read_json(raft, "count", "{}", 10, is_administrator=True))
    with pytest.raises(QueryFailed, match="OverflowError"):
        await node.call(
            lambda raft: read_json(
                raft, "repeat", f'{{"text": "a", "times": {10**30}}}', 10, is_administrator=True
            )
        )


@replicated(Kiosk)
async def test_a_member_does_not_lend_its_role_to_a_json_call(members: Members) -> None:
    for node in await members.roles():
        with pytest.raises(PermissionDenied, match="--role admin"):
            await call(node, "write_off", '{"item": "tea"}', caller=SHOP, is_administrator=True)


@replicated(Kiosk)
async def test_a_member_with_threads_refuses_the_json_of_a_client(members: Members) -> None:
    tea = '{"item": "tea"}'
    for node in await members.roles():
        with pytest.raises(PermissionDenied, match="raftify-cli serve"):
            await call(node, "deliver", tea, caller=SHOP)
        with pytest.raises(PermissionDenied, match="raftify-cli serve"):
            await node.call(lambda raft: read_json(raft, "count", tea, 10))


@replicated(BoxKiosk, 1)
async def test_a_repetition_gets_its_result_even_if_a_validator_now_refuses_it(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await members.roles()
    box = '{"box": {"item": "tea"}}'
    assert (await call(node, "unpack", box, "a")).text == "1"
    monkeypatch.setattr(Box, "__post_init__", sys.exit)
    assert (await call(node, "unpack", box, "a")).text == "1"
    with pytest.raises(ConfigError, match="SystemExit"):
        await call(node, "unpack", box, "b")


@replicated(LockedKiosk, 1)
async def test_a_json_call_cannot_name_the_methods_of_locks(members: Members) -> None:
    (node,) = await members.roles()
    listed = {method.name for method in await node.call(lambda raft: read_methods(raft, 10))}
    kiosk = definition_of(Kiosk)
    assert listed == {*kiosk.commands, *kiosk.queries, "lock_holders"}
    for name in definition_of(Locks).commands:
        with pytest.raises(UnsupportedCommand, match="has no command or query"):
            await call(node, name)


@replicated(SlowKiosk, 1)
async def test_the_command_line_reports_an_unknown_outcome(
    members: Members, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    client = members.cluster.client()
    monkeypatch.setattr(command_line, "open_client", lambda _: client)
    arguments = make_parser().parse_args(["call", "a:1", "slow", "--timeout=1"])
    assert await command_line.call(arguments) == 4
    assert "may have taken effect" in capsys.readouterr().err
