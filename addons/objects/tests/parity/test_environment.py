"""Decimal settings that the methods of a class would not get. `test_parity.py` has the rest."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from decimal import ROUND_HALF_UP, getcontext, localcontext
from functools import partial
from pathlib import Path

import pytest

from addons.objects.tests.parity.bank import Bank
from raftify import ConfigError
from raftify_objects import Node, State
from tests.support.ports import free_address


class Counter(State):
    """Uses no decimals. For that, this module imports neither `decimal` nor `Decimal`."""

    count: int = 0


@pytest.mark.real
async def test_later_decimal_settings_are_refused(tmp_path: Path) -> None:
    message = "settings prec=5, but the methods of Bank .* before `class Bank`"
    address = free_address()
    new_node = partial(Node, Bank, address=address, cluster=address, data_dir=tmp_path)
    node = new_node()
    with localcontext(prec=5, rounding=ROUND_HALF_UP):
        with pytest.raises(ConfigError, match=message):
            Bank()
        with pytest.raises(ConfigError, match=message):
            new_node()
        with pytest.raises(ConfigError, match=message):
            await node.__aenter__()


def test_harmless_decimal_settings_are_accepted() -> None:
    with localcontext(rounding=ROUND_HALF_UP):
        assert getcontext().divide(1, 3) < 1  # this sets flags
        Bank()
        Counter()
    with ThreadPoolExecutor() as other_thread:
        assert other_thread.submit(Bank).result().do("environment") == "2.67 1234 none"
