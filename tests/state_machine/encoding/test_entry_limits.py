"""The limit of an entry counts only the values whose check is slow."""

import json
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from pydantic import create_model

from raftify import AbstractLogEntry, ConfigError, DataclassStateMachine
from raftify.errors import ProposalTooLarge
from raftify.state_machine.encoding.codec import EntryAdmission, decoder_of
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import simulated


def release(hint: Any, *fields: Any) -> Any:
    return make_dataclass("Put", [("value", hint), *fields], bases=(AbstractLogEntry,))


@dataclass
class Point:
    vector: list[float] = field(default_factory=list)
    tags: set[str] = field(default_factory=set)


_RANDOM = Random(0)
VECTORS = [[_RANDOM.random() for _ in range(1536)] for _ in range(25)]
SEVEN = {"a": 1, "b": "x", "c": 0.5, "d": Decimal(1), "e": True, "f": "y"}
Row = make_dataclass("Row", [*((k, type(v)) for k, v in SEVEN.items()), ("g", int, 0)])
Model = create_model("Row", **{k: (type(v), ...) for k, v in SEVEN.items()}, g=(int, 0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[list[float]], VECTORS[:14]),
        (list[list[float] | None], [[0.5] * 9, None, []] * 5_000),
        (list[Point], [Point(), *(Point(vector, {"a"}) for vector in VECTORS)]),
        (dict[str, list[int] | None], {"a": [*range(100_000)], "b": [1], "c": None}),
        (tuple[str, ...], ('a, "b": [c]',) * 50_000),
        (list[Row], [Row(**SEVEN)] * 3_000),  # type: ignore[valid-type]
        (list[Model], [Model(**SEVEN)] * 3_000),  # type: ignore[valid-type]
    ],
    ids=["vectors", "short vectors", "points", "numbers", "texts", "rows", "models"],
)
def test_usual_large_entries_fit_in_each_spelling_and_in_a_rollout(hint: Any, value: Any) -> None:
    old, new = release(hint), release(hint, ("ttl", int, 0))
    data = new(value).encode()
    foreign = json.dumps({"Put": {"value": json.loads(data)["Put"]["value"]}}).encode()
    for proposal in data, foreign:
        stored, entry = EntryAdmission(new).admit(proposal, EntryAdmission(old).schemas)
        assert entry.value == old.decode(stored).value == value
    assert decoder_of(new).decode_query(data).value == value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[Decimal], [1] * 31_000),
        (list[Any], [1] * 31_000),
        (set[int], [*range(31_000)]),
        (dict[str, int], dict.fromkeys(map(str, range(31_000)), 1)),
    ],
    ids=["decimals", "any", "set", "dict"],
)
def test_values_with_a_slow_check_count(hint: Any, value: Any) -> None:
    kind = release(hint)
    data = json.dumps({"Put": {"value": value}}).encode()
    with pytest.raises(ConfigError, match="30,000"):
        kind(value).encode()
    for check in EntryAdmission(kind).admit, decoder_of(kind).decode_query:
        with pytest.raises(ValueError, match="30,000"):
            check(data)


def test_long_data_that_is_no_json_has_the_usual_error() -> None:
    with pytest.raises(ValueError, match="the leader cannot read it"):
        EntryAdmission(release(set[int])).admit(bytes(100_000))


def test_the_items_of_a_long_list_are_checked_for_the_other_release() -> None:
    old, new = release(list[int]), release(list[int | None])
    admit, schemas = EntryAdmission(new).admit, EntryAdmission(old).schemas
    assert old.decode(admit(new([1] * 5_000).encode(), schemas)[0]).value == [1] * 5_000
    with pytest.raises(ValueError, match=r"cluster's release.*`Put\.value`"):
        admit(new([1] * 5_000 + [None]).encode(), schemas)


def test_no_member_changes_an_item_of_a_long_list() -> None:
    @dataclass
    class Put(AbstractLogEntry):
        value: list[int]

        def __post_init__(self) -> None:
            self.value.sort()

    assert Put.decode(b'{"Put":{"value":[%b2]}}' % (b"1, " * 400)).value == [1] * 400 + [2]
    with pytest.raises(ValueError, match=r"would change `Put\.value`, which is \(1, 1, "):
        Put.decode(b'{"Put":{"value":[%b0]}}' % (b"1," * 5_000))


def test_no_member_changes_the_spaces_in_a_text_of_a_long_list() -> None:
    @dataclass
    class Put(AbstractLogEntry):
        value: list[str]

        def __post_init__(self) -> None:
            self.value[-1] = self.value[-1].replace(" ", "")

    assert Put.decode(b'{"Put":{"value":[%b"c"]}}' % (b'"a b", ' * 400)).value[0] == "a b"
    with pytest.raises(ValueError, match=r"would change `Put\.value`"):
        Put.decode(b'{"Put":{"value":[%b"c d"]}}' % (b'"a b", ' * 400))


def test_no_member_changes_an_item_of_a_long_list_of_lists() -> None:
    @dataclass
    class Put(AbstractLogEntry):
        value: list[list[float]]

        def __post_init__(self) -> None:
            self.value[-1].sort()

    # Only the first spelling is long.
    assert Put.decode(b'{"Put":{"value":[%b[1,2]]}}' % (b"[1],      " * 120)).value[-1] == [1, 2]
    with pytest.raises(ValueError, match=r"would change `Put\.value`"):
        Put.decode(b'{"Put":{"value":[%b[2,1]]}}' % (b"[1]," * 5_000))


def test_a_long_list_is_not_taken_for_the_default() -> None:
    data = release(list[Point])([Point(VECTORS[0])]).encode()
    assert json.loads(data)["$defaults"] == ["value.tags"]


@dataclass
class Upload(AbstractLogEntry[int]):
    data: bytes


@dataclass
class Sizes(DataclassStateMachine):
    entry_type = Upload

    def apply(self, entry: Upload) -> int:
        return len(entry.data)


@pytest.mark.slow
@simulated(machine=Sizes)
async def test_four_mib_of_bytes_fit_and_a_refusal_names_the_cause(
    cluster: SimulatedCluster,
) -> None:
    assert await cluster.client().propose(Upload(bytes(4 << 20))) == 4 << 20
    with pytest.raises(ProposalTooLarge, match="4/3"):
        await cluster.client().propose(Upload(bytes(5 << 20)))
