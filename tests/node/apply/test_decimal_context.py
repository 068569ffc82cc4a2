"""A state machine computes with the program's context of `decimal`, on each thread."""

import decimal
from dataclasses import dataclass
from decimal import Decimal

import pytest

from raftify import AbstractLogEntry, DataclassStateMachine, Raft, SqliteStateMachine, blocking
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]
HALF_UP = Decimal("0.13")


@dataclass
class Charge(AbstractLogEntry[Decimal]):
    amount: Decimal = Decimal("0.125")


def rounded(_machine, request=Charge()):  # noqa: B008 - no caller changes it
    return request.amount.quantize(Decimal("0.01"))


@dataclass
class Till(DataclassStateMachine):
    entry_type = query_type = Charge
    apply = query = rounded


@dataclass
class AsyncTill(Till):
    async def apply(self, entry):
        return rounded(self, entry)


class SqlTill(SqliteStateMachine):
    """Its queries run on further threads."""

    entry_type = query_type = Charge
    apply = query = rounded


@pytest.mark.parametrize("kind", [Till, AsyncTill, SqlTill])
async def test_entries_and_reads_round_as_the_program_does(kind, tmp_path):
    machine = kind(tmp_path / "state.sqlite") if kind is SqlTill else kind()
    me = free_address()
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        async with Raft.open(machine, address=me, cluster=me, data_dir=tmp_path) as raft:
            assert await raft.propose(Charge()) == HALF_UP
            assert await raft.query(Charge()) == HALF_UP
            assert await raft.read(rounded) == HALF_UP


def test_the_blocking_api_rounds_as_the_program_does(tmp_path):
    me = free_address()
    with (
        decimal.localcontext(rounding=decimal.ROUND_HALF_UP),
        blocking.Raft.open(Till(), address=me, cluster=me, data_dir=tmp_path) as raft,
    ):
        assert raft.propose(Charge()) == HALF_UP
