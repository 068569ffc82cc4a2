"""Prices and quantities: integer multiples of 0.00000001, converted from and to decimal text."""

from __future__ import annotations

import re
from typing import Final

DECIMALS: Final = 8
#: Units per whole number: the amount 1 is stored as SCALE.
SCALE: Final = 10**DECIMALS

_DECIMAL = re.compile(r"([0-9]{1,10})(?:\.([0-9]{1,8}))?")


def parse_amount(text: str) -> int:
    """Convert text such as "400" or "400.25" to units.

    Raises:
        ValueError: the text is not an amount. The message continues "<name> must be".
    """
    match = _DECIMAL.fullmatch(text)
    if match is None:
        raise ValueError(
            f"a number such as 400.25, with up to 10 digits before and {DECIMALS} after the point, "
            f"not {text!r:.40}"
        )
    whole, fraction = match.group(1), match.group(2) or ""
    return int(whole) * SCALE + int(fraction.ljust(DECIMALS, "0"))


def format_amount(units: int) -> str:
    """Convert non-negative units to the shortest decimal text."""
    whole, fraction = divmod(units, SCALE)
    if not fraction:
        return str(whole)
    return f"{whole}.{fraction:0{DECIMALS}d}".rstrip("0")
