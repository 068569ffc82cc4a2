"""Parsers for the arguments of long-running test programs.

They reject arguments with which a program would test nothing and still report success.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path


def positive(text: str) -> float:
    """Parse a number greater than 0. For `argparse`, which exits with code 2 on an error."""
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not (number > 0 and math.isfinite(number)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number above 0")
    return number


def count(text: str) -> int:
    """Parse an integer of at least 1. For `argparse`, which exits with code 2 on an error."""
    number = natural(text)
    if not number:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def natural(text: str) -> int:
    """Parse an integer of at least 0. For `argparse`, which exits with code 2 on an error."""
    if not (text.isascii() and text.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r} is not an integer of at least 0")
    return int(text)


def directory_and_seeds(name: str, description: str | None) -> tuple[Path, int, int]:
    """Parse the arguments of a program that runs a range of seeds in a directory.

    Return the directory, the first seed, and the seed after the last one.
    """
    parser = argparse.ArgumentParser(prog=f"python -m {name}", description=description)
    parser.add_argument("directory", type=Path)
    _add_seeds(parser)
    arguments = parser.parse_args()
    return arguments.directory, *_seeds(parser, arguments)


def seeds(name: str, description: str | None) -> tuple[int, int]:
    """Parse the arguments of a program that runs a range of seeds.

    Return the first seed and the seed after the last one.
    """
    parser = argparse.ArgumentParser(prog=f"python -m {name}", description=description)
    _add_seeds(parser)
    return _seeds(parser, parser.parse_args())


def _add_seeds(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("first", type=natural, metavar="first_seed")
    parser.add_argument("end", type=count, metavar="end_seed")


def _seeds(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> tuple[int, int]:
    if arguments.end <= arguments.first:
        parser.error(f"end_seed {arguments.end} must be greater than first_seed {arguments.first}")
    return arguments.first, arguments.end
