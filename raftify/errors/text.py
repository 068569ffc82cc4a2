"""Prepares text for messages and logs: safe lines, durations, and lists of addresses.

Many messages quote text from another program. That text must not control a terminal, forge a log
line or have any length. `printable`, `short_line` and `line_logger` ensure this.
"""

from __future__ import annotations

import logging
import re
from typing import Any, Final, cast

#: The message of an error must fit into gRPC's trailing metadata, which has 8 KiB by default. It is
#: sent there twice: in the encoded error, and in the status details, where gRPC can escape each
#: byte as three bytes.
_MAX_ERROR_BYTES: Final = 1000
_MAX_LOG_BYTES: Final = 4000
#: Stands for the caller's timeout in a message; see `raftify.errors.effects`. It consists of plain
#: words, because clients in other languages show the message without replacing it.
IN_TIME: Final = "within the timeout"
#: The next step if machines have different time zones.
SAME_ZONES: Final = (
    "install the same version of `tzdata` with pip for all members and callers, and start them "
    "with an empty PYTHONTZPATH, because Python otherwise prefers the zones of the system"
)


def printable(text: str) -> str:
    """Return `text` on one line, without characters that could control a terminal."""
    if text.isprintable():
        return text
    line = " ".join(text.splitlines())
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in line)


def short_line(text: str, max_bytes: int = _MAX_ERROR_BYTES) -> str:
    """Return `printable(text)`, truncated to `max_bytes` of UTF-8."""
    data = printable(text[:max_bytes]).encode()
    if max(len(text), len(data)) > max_bytes:
        data = data[: max_bytes - 3] + b"..."
    return data.decode(errors="ignore")


def format_seconds(seconds: float) -> str:
    """Return a measured time in milliseconds or seconds."""
    if seconds < 1:
        return f"{1000 * seconds:.{int(seconds < 0.01)}f} ms"
    return f"{seconds:,.{int(seconds < 10)}f} s"


def format_days(days: float) -> str:
    """Return a duration in days, hours or minutes."""
    if days >= 1:
        return f"{days:.1f} days"
    return f"{days * 24:.1f} hours" if days * 24 >= 1 else f"{days * 1440:.0f} min"


class _LineLogger(logging.LoggerAdapter[logging.Logger]):
    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if self.isEnabledFor(level):
            text = str(msg) % args if args else str(msg)
            if (line := short_line(text, _MAX_LOG_BYTES)) != text:
                msg, args = line, ()
            self.logger.log(level, msg, *args, stacklevel=2, **kwargs)


def line_logger(logger: logging.Logger) -> logging.Logger:
    """Return an adapter that passes each message to `logger` as one short, printable line.

    A filter would also change the messages that the user's program writes to `logger`.
    """
    adapter: object = logger
    return (
        logger if isinstance(adapter, _LineLogger) else cast("logging.Logger", _LineLogger(logger))
    )


def group_addresses(texts: dict[str, str]) -> list[tuple[str, str]]:
    """Return pairs of addresses and their text, for a message about several addresses.

    Addresses whose texts differ only in the address share one pair, such as
    ("a:1, b:1", "cannot connect to the address").
    """
    groups: dict[str, list[str]] = {}
    for address, text in texts.items():
        shared = re.sub(rf"(?<![\w.-]){re.escape(address)}(?!\d)", "the address", text)
        groups.setdefault(shared, []).append(address)
    return [
        (", ".join(group), shared if len(group) > 1 else texts[group[0]])
        for shared, group in groups.items()
    ]


def join_by_address(texts: dict[str, str]) -> str:
    """Join the groups of `group_addresses`. A text gets its addresses unless it names them."""
    groups = group_addresses(texts)
    return "; ".join(text if where in text else f"{where}: {text}" for where, text in groups)
