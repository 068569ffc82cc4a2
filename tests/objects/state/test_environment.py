"""Decimal settings that the methods of a class would not get. `parity/` tests what they get."""

from __future__ import annotations

import decimal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftify import ConfigError
from tests.objects.leader.hazards import Hazards
from tests.objects.leader.single import single
from tests.objects.parity.bank import Bank


@pytest.mark.real
async def test_later_decimal_settings_are_refused(tmp_path: Path) -> None:
    message = "settings prec=5, but the methods of Bank .* before `class Bank`"
    node = single(Bank, tmp_path, subprocess=False)
    with decimal.localcontext(prec=5, rounding=decimal.ROUND_HALF_UP):
        with pytest.raises(ConfigError, match=message):
            Bank()
        with pytest.raises(ConfigError, match=message):
            single(Bank, tmp_path, subprocess=False)
        with pytest.raises(ConfigError, match=message):
            await node.__aenter__()


def test_harmless_decimal_settings_are_accepted() -> None:
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        assert decimal.Decimal(1) / 3 < 1  # this sets flags
        Bank()
        Hazards()  # it uses no decimals
    with ThreadPoolExecutor() as other_thread:
        assert other_thread.submit(Bank).result().do("environment") == "2.67 1234 none"
