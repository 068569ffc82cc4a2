"""The matching engine passes `StateMachineSuite`."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import pytest

from examples.matchengine.engine.orders import Command
from examples.matchengine.machine import MatchMachine
from examples.matchengine.queries import encode_query
from raftify.testing import StateMachineSuite
from tests.examples.matchengine.flow import order_flow

pytestmark = pytest.mark.slow


class TestMatchMachine(StateMachineSuite):
    def make(self) -> MatchMachine:
        return MatchMachine()

    def entries(self) -> Sequence[Command]:
        return list(itertools.islice(order_flow(11), 60))

    def queries(self) -> Sequence[bytes]:
        return [
            encode_query("book", "BTC-USD", {"depth": "3"}),
            encode_query("order", "o-1", {}),
            encode_query("trades", "", {}),
            encode_query("symbols", "", {}),
        ]
