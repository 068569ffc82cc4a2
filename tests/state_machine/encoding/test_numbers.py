"""Infinite floats, NaN, the numbers of libraries, and enums of numbers."""

import json
from base64 import b64decode
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum, IntEnum
from math import inf, nan
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel

from raftify import AbstractLogEntry, ConfigError, DataclassStateMachine
from raftify.state_machine.encoding.codec import (
    EntryAdmission,
    decoder_of,
    encode_and_copy,
    json_result_codec,
)
from raftify.state_machine.entries import renumbered
from tests.support.inspection import inside
from tests.support.simulation import has_paused, simulated, start_with


def release(hint, *fields, **options):
    return make_dataclass("Put", [("value", hint), *fields], bases=(AbstractLogEntry,), **options)


def data_of(value, **others):
    return json.dumps({"Put": {"value": value, **others}}).encode()


def copies_of(hint, value):
    """Return the texts of `value` in the writer, the leader, a replay, a query and a result."""
    kind = release(hint)
    data, copy = encode_and_copy(kind(value))
    stored, admitted = EntryAdmission(kind).admit(data)
    entries = copy or admitted, admitted, kind.decode(stored), decoder_of(kind).decode_query(data)
    encode, decode = json_result_codec(hint)
    return {repr(each.value) for each in entries} | {repr(decode(encode(value)))}


@dataclass
class Trial:
    loss: float | None = None
    name: str = "NaN"
    best: float = inf


class Row(NamedTuple):
    loss: float


class Scores(TypedDict):
    loss: float


class Model(BaseModel):
    loss: float

    def model_post_init(self, _context):
        pass


@pytest.mark.parametrize("number", [inf, -inf, nan])
@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (float, float),
        (int | float | None, float),
        (list[list[float | None]], lambda number: [[1.5, None, number] * 100]),
        (dict[str, tuple[str, float]], lambda number: {"NaN": ("Infinity", number)}),
        (set[float], lambda number: {number}),
        (list[Trial], lambda number: [Trial(number), Trial()]),
        (Row, Row),
        (tuple[bytes | int, float], lambda number: (b64decode("1234"), number)),
        (tuple[Decimal | int, float], lambda number: (Decimal(5), number)),
        (Scores, lambda number: {"loss": number}),
        (Model, lambda number: Model(loss=number)),
        (tuple[Decimal, bytes, float], lambda number: (Decimal("1.10"), b"\xff", number)),
    ],
)
def test_a_float_that_is_not_finite_arrives(hint, wrap, number):
    assert copies_of(hint, wrap(number)) == {repr(wrap(number))}


def test_the_json_is_that_of_protobuf():
    values, text = [inf, -inf, nan, 1.5], b'["Infinity","-Infinity","NaN",1.5]'
    assert release(list[float])(values).encode() == b'{"Put":{"value":%b}}' % text
    assert json_result_codec(list[float])[0](values) == text


def test_a_time_keeps_its_zone_beside_nan():
    kind = release(float | None, ("at", datetime))
    entry = kind(nan, datetime(2027, 3, 22, 9, tzinfo=ZoneInfo("Europe/Berlin")))
    assert repr(EntryAdmission(kind).admit(entry.encode())[1]) == repr(entry)


@pytest.mark.parametrize("hint", [Any, str, int, float | str, float | bytes, float | datetime])
def test_an_infinite_float_is_refused_where_its_text_has_another_meaning(hint):
    with pytest.raises(ConfigError, match=r"`Put\.value`"):
        release(hint)(inf).encode()
    with pytest.raises(ValueError, match=r"result|Expected|Invalid"):
        json_result_codec(hint)[0](inf)


def test_a_stored_text_keeps_its_meaning():
    assert release(float | str).decode(data_of("NaN")).value == "NaN"
    assert repr(release(Decimal | float).decode(data_of("Infinity")).value) == "Decimal('Infinity')"


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (float, "nan"),
        (float, "1.5"),
        (int, "5"),
        (bool, 1),
        (list[int], ["5"] * 500),
        (datetime, 5),
        (Annotated[float, msgspec.Meta(ge=0)], "NaN"),
    ],
)
def test_nan_lets_the_leader_admit_no_other_spelling(hint, value):
    with pytest.raises(ValueError, match="value"):
        EntryAdmission(release(hint, ("loss", float))).admit(data_of(value, loss="NaN"))


def test_nan_does_not_count_as_the_default_none():
    old, new = release(int), release(int, ("loss", float | None, None))
    for data in new(1, nan).encode(), data_of(1, loss="NaN"):
        assert EntryAdmission(new).admit(data)[0] == b'{"Put":{"value":1,"loss":"NaN"}}'
        with pytest.raises(ValueError, match="loss"):
            EntryAdmission(new).admit(data, EntryAdmission(old).schemas)


@pytest.mark.parametrize("slots", [False, True])
@pytest.mark.parametrize(
    ("hint", "default"), [(float | None, inf), (float, nan), (tuple[float, float], (-inf, inf))]
)
def test_a_new_field_can_have_a_default_that_is_not_finite(hint, default, slots):
    old, new = release(int), release(int, ("limit", hint, default), slots=slots)
    assert repr(new.decode(old(1).encode())) == repr(new(1))
    for data in old(1).encode(), new(1).encode():
        stored, entry = EntryAdmission(new).admit(data, EntryAdmission(old).schemas)
        assert (old.decode(stored), repr(entry)) == (old(1), repr(new(1)))


class Loss(float):
    pass


class Count(int):
    pass


@dataclass
class Holder(DataclassStateMachine):
    value: Any = None

    def apply(self, _entry):
        pass


def assert_becomes_plain(make_float, make_int):
    def build(real, whole):
        return {whole(key): (real(1.5), real(-inf), whole(2**62 + 1)) for key in range(150)}

    value, plain = build(make_float, make_int), build(float, int)
    assert copies_of(dict[int, tuple[float, float, int]], value) == {repr(plain)}
    live, restored = Holder(value), Holder.decode(Holder(value).snapshot())
    assert repr(restored.value) == repr(plain)
    assert live.digest() == restored.digest()
    sample = live.choose_sample()
    assert live.digest_of_sample(sample) == restored.digest_of_sample(sample)
    with pytest.raises(ConfigError, match="would arrive"):
        release(float)(make_int(2**62 + 1)).encode()


@pytest.mark.slow
def test_a_subclass_of_a_number_becomes_the_plain_number():
    assert_becomes_plain(Loss, Count)
    assert repr(Holder.decode(Holder(Count(2**70)).snapshot()).value) == repr(2**70)


@pytest.mark.slow
def test_the_numbers_of_numpy_become_plain_numbers():
    numpy = pytest.importorskip("numpy")
    assert_becomes_plain(numpy.float64, numpy.int64)
    with pytest.raises(ConfigError, match="cannot hold"):
        release(int)(numpy.timedelta64(5, "ns")).encode()


def test_a_number_with_attributes_is_refused():
    price = Count(5)
    price.currency = "EUR"
    with pytest.raises(ConfigError, match="cannot hold"):
        release(int)(price).encode()
    for value in price, IntEnum("NotInTheHints", "A").A:
        with pytest.raises(ConfigError, match="cannot hold"):
            Holder(value).snapshot()


@pytest.mark.parametrize("base", [IntEnum, Enum])
def test_a_member_of_an_enum_of_numbers_arrives(base):
    state = base("State", "RUNNING DONE")
    value = {state.RUNNING: [state.DONE]}
    assert copies_of(dict[state, list[state]], value) == {repr(value)}
    with pytest.raises(ValueError, match="does not allow 3"):
        EntryAdmission(release(state)).admit(data_of(3))


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ({"A": 1, "B": 2, "C": 3}, ""),
        ({"A": 1}, ""),
        ({"A": 1, "RENAMED": 2, "B": 2}, ""),
        ({"A": 1, "NEW": 2, "B": 3}, "State.B = 2"),
        ({"A": 1, "B": 3}, "State.B = 2"),
        ({"A": 1, "OTHER": 2}, "State.B = 2"),
    ],
)
def test_a_name_and_its_number_must_stay_together(members, expected):
    old, new = (
        EntryAdmission(release(list[IntEnum("State", each)] | None)).schemas
        for each in ("A B", members)
    )
    assert renumbered(old, new) == expected


def study(names):
    """Return a release of a state machine, whose enum has the members `names`."""
    state = IntEnum("State", names)

    @dataclass
    class Report(AbstractLogEntry[float]):
        outcome: state
        loss: float

    @dataclass
    class Study(DataclassStateMachine):
        entry_type = query_type = Report
        STATE = state
        trials: list[tuple[str, float]] = field(default_factory=list)

        def apply(self, entry):
            self.trials.append((entry.outcome.name, Loss(entry.loss)))
            return self.query(entry)

        def query(self, _query):
            return self.trials[-1][1]

    return Study


FIRST = study("RUNNING DONE")


@pytest.mark.slow
@simulated(machine=FIRST)
async def test_a_member_with_a_renumbered_enum_pauses_instead_of_misreading(cluster):
    leader = await cluster.leader()
    member = next(node for node in cluster.running() if node is not leader)
    for caller in cluster.client(), leader.raft, member.raft:
        entry = FIRST.entry_type(FIRST.STATE.DONE, Loss(nan))
        assert repr([await caller.propose(entry), await caller.query(entry)]) == "[nan, nan]"
    member.crash()
    start_with(member, study("RUNNING FAILED DONE"))
    await cluster.until(lambda: has_paused(member))
    assert "State.DONE = 2" in inside(member).pause
    assert member.machine.trials == []
    member.crash()
    start_with(member, study("RUNNING DONE FAILED"))
    await cluster.converge()
    assert {repr(node.machine.trials) for node in cluster.running()} == {repr([("DONE", nan)] * 3)}


@pytest.mark.parametrize("hint", [float, float | None, Annotated[float, msgspec.Meta(title="a")]])
def test_a_restored_state_treats_the_nan_of_an_entry_like_the_original_state(hint):
    kind = release(hint)

    @dataclass
    class Losses(DataclassStateMachine):
        counts: dict[float, int] = field(default_factory=dict)

        def apply(self, entry: bytes) -> None:
            loss = kind.decode(entry).value
            self.counts[loss] = self.counts.get(loss, 0) + 1

    original, entry = Losses(), kind(nan).encode()
    original.apply(entry)
    original.apply(entry)
    restored = Losses.decode(original.snapshot())
    for machine in original, restored:
        machine.apply(entry)
    assert [*original.counts.values()] == [*restored.counts.values()] == [3]
