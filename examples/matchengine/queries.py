"""Queries with text parameters, as HTTP requests and `MatchClient` send them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from examples.matchengine.engine.matching import Engine
from examples.matchengine.views import (
    MAX_LEVELS,
    MAX_TRADES,
    NotFound,
    book_view,
    order_view,
    symbols_view,
    trades_view,
)

#: The options of each query.
_OPTIONS: Mapping[str, frozenset[str]] = {
    "order": frozenset(),
    "book": frozenset({"depth"}),
    "trades": frozenset({"after", "limit", "symbol"}),
    "symbols": frozenset(),
}
MAX_NUMBER = 1 << 63


def run_query(engine: Engine, kind: str, key: str, options: Mapping[str, str]) -> dict[str, Any]:
    """Run a query: "order" (`key` is its id), "book" (`key` is the symbol), "trades" or "symbols".

    Raises:
        NotFound: the order or book does not exist.
        ValueError: the query is invalid. The message describes the error.
    """
    if kind not in _OPTIONS:
        raise ValueError(f"unknown query {kind!r:.40}; the queries are {', '.join(_OPTIONS)}")
    check_options(options, _OPTIONS[kind])
    if kind == "order":
        return order_view(engine, key)
    if kind == "book":
        return book_view(engine, key, int_option(options, "depth", 20, 1, MAX_LEVELS))
    if kind == "trades":
        after = int_option(options, "after", 0, 0, MAX_NUMBER)
        limit = int_option(options, "limit", 100, 1, MAX_TRADES)
        return trades_view(engine, after, limit, options.get("symbol"))
    return symbols_view(engine)


def check_options(options: Mapping[str, str], known: frozenset[str]) -> None:
    """Raise ValueError if `options` contains an unknown name."""
    unknown = sorted(options.keys() - known)
    if unknown:
        raise ValueError(f"unknown options {unknown!r:.80}; the options are {sorted(known)}")


def int_option(
    options: Mapping[str, str], name: str, default: int, minimum: int, maximum: int
) -> int:
    text = options.get(name)
    if text is None:
        return default
    if text.isascii() and text.isdigit() and len(text) < 20 and minimum <= int(text) <= maximum:
        return int(text)
    raise ValueError(f"{name} must be an integer from {minimum} to {maximum}, not {text!r:.40}")


def encode_query(kind: str, key: str, options: Mapping[str, str]) -> bytes:
    return json.dumps([kind, key, options]).encode()


def handle_query(engine: Engine, data: bytes) -> bytes:
    """Run a query from `encode_query`. If nothing was found, return {"missing": message}.

    Raises:
        ValueError: the query is invalid.
    """
    query = json.loads(data)
    try:
        kind, key, options = query
        is_valid = all(isinstance(text, str) for text in (kind, key, *options.values()))
    except (TypeError, ValueError, AttributeError):
        is_valid = False
    if not is_valid:
        raise ValueError('a query must have the form ["book", "BTC-USD", {"depth": "5"}]')
    try:
        result = run_query(engine, kind, key, options)
    except NotFound as error:
        result = {"missing": str(error)}
    return json.dumps(result).encode()
