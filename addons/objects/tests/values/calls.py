"""Methods with a given hint, and their calls without a cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftify_objects.values.methods import Method, split_call


def method(function: Callable[..., Any], *raises: type[Exception]) -> Method:
    return Method(function, "command", "Bank.pay", raises, None)


def taking(hint: Any) -> Method:
    def pay(self: object, value: Any) -> Any:
        return value

    pay.__annotations__ = {"value": hint, "return": hint}
    return method(pay)


def call(caller: Method, leader: Method, *args: object, **kwargs: object) -> Any:
    name, raw = split_call(caller.encode_call(args, kwargs))
    assert name == caller.name
    received, keywords = leader.decode_arguments(raw)
    return caller.decode_result(leader.encode_result(leader.function(None, *received, **keywords)))
