"""Conversion of JSON to orders. Numbers are parsed digit by digit, never converted to a float."""

from __future__ import annotations

import json
from typing import Any, Final

from examples.matchengine.engine.amounts import parse_amount
from examples.matchengine.engine.orders import Kind, PlaceOrder, Side

MAX_ORDERS: Final = 1_000
MAX_BODY_BYTES: Final = 1 << 20

_SIDES: Final = {"buy": Side.BUY, "sell": Side.SELL}
_KINDS: Final = {"limit": Kind.LIMIT, "market": Kind.MARKET}
_FIELDS: Final = ("id", "symbol", "side", "type", "price", "quantity")


class InvalidOrder(Exception):
    """The request is not a valid order. The message describes the error."""


def parse_json(body: bytes) -> Any:
    """Parse a request body. Numbers are returned as strings.

    Raises:
        InvalidOrder: the body is not valid JSON.
    """
    try:
        return json.loads(body, parse_float=str, parse_int=str, parse_constant=str)
    except RecursionError:
        raise InvalidOrder("the request body is nested too deeply") from None
    except ValueError as error:
        raise InvalidOrder(f"the request body is not valid JSON: {error}") from None


def parse_orders(values: list[Any]) -> list[PlaceOrder]:
    """Convert a list of orders. Raise InvalidOrder if any of them is invalid."""
    if not 1 <= len(values) <= MAX_ORDERS:
        raise InvalidOrder(f"a list must have 1 to {MAX_ORDERS} orders, not {len(values)}")
    return [parse_order(value) for value in values]


def parse_order(value: Any) -> PlaceOrder:
    """Convert a JSON value to an order. Raise InvalidOrder if it is invalid."""
    if not isinstance(value, dict):
        raise InvalidOrder(f"an order must be an object with the fields {', '.join(_FIELDS)}")
    unknown = sorted(value.keys() - set(_FIELDS))
    if unknown:
        raise InvalidOrder(f"unknown fields {unknown!r:.80}; an order has {', '.join(_FIELDS)}")
    kind = _KINDS[_choice(value, "type", _KINDS)]
    if kind is Kind.MARKET and value.get("price") is not None:
        raise InvalidOrder("a market order must not have a price")
    return PlaceOrder(
        id=_text(value, "id"),
        symbol=_text(value, "symbol"),
        side=_SIDES[_choice(value, "side", _SIDES)],
        kind=kind,
        price=_amount(value, "price") if kind is Kind.LIMIT else 0,
        quantity=_amount(value, "quantity"),
    )


def _text(value: dict[str, Any], name: str) -> str:
    text = value.get(name)
    if not isinstance(text, str) or not text.isascii() or len(text) > 255:
        raise InvalidOrder(f"{name} must be a short ASCII string, not {text!r:.40}")
    return text


def _choice(value: dict[str, Any], name: str, choices: dict[str, Any]) -> str:
    text = value.get(name)
    if not isinstance(text, str) or text not in choices:
        raise InvalidOrder(f"{name} must be one of {', '.join(choices)}, not {text!r:.40}")
    return text


def _amount(value: dict[str, Any], name: str) -> int:
    text = value.get(name)
    if not isinstance(text, str):
        raise InvalidOrder(f'{name} must be a number such as "400.25", not {text!r:.40}')
    try:
        return parse_amount(text)
    except ValueError as error:
        raise InvalidOrder(f"{name} must be {error}") from None
