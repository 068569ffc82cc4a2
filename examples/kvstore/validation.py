"""Validation of HTTP requests. An invalid request results in status 400."""

from __future__ import annotations

from typing import Any

from examples.kvstore.commands import Command, check_text
from examples.support.validation import bad_request


def parse_write(body: Any) -> Command:
    try:
        return Command.from_json(body)
    except ValueError as error:
        raise bad_request(str(error)) from None


def parse_key(body: Any) -> str:
    try:
        return check_text(body, "the key")
    except ValueError as error:
        raise bad_request(f'{error}: the request body must be a key such as "foo"') from None
