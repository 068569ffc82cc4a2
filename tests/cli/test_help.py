"""The help of `raftify-cli`."""

from __future__ import annotations

import argparse
import re

from raftify.cli.main import make_parser


def test_the_help_lists_each_command_once_and_serve_first() -> None:
    parser = make_parser()
    (commands,) = (a for a in parser._actions if isinstance(a, argparse._SubParsersAction))
    listed = re.findall(r"(?m)^  ([a-z][a-z-]+) ", parser.format_help())
    assert sorted(listed) == sorted(commands.choices)
    assert listed[0] == "serve"
