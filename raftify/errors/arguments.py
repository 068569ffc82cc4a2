"""Checks of arguments and of optional extras.

A wrong type raises TypeError, as in other Python code. A wrong value raises ConfigError.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib.util import find_spec
from inspect import Signature, iscoroutinefunction, signature
from numbers import Integral
from pathlib import Path
from typing import Final

from raftify.errors import ConfigError

#: The longest valid timeout in seconds, about 30 years.
MAX_SECONDS: Final = 1e9


def seconds(timeout: float | None, default: float) -> float:
    """Return `timeout` or, if it is None, `default`. It must be a positive number."""
    if timeout is None:
        return default
    if type(timeout) is bool or not isinstance(timeout, (int, float)):
        raise TypeError(f"timeout must be a number of seconds, not {timeout!r:.60}")
    if not 0 < timeout <= MAX_SECONDS:
        raise ConfigError(
            f"timeout must be greater than 0 and at most {MAX_SECONDS:.0f} seconds, not "
            f"{short_repr(timeout)}"
        )
    return timeout


def signature_of(function: Callable[..., object]) -> Signature:
    """Return the signature of a user's function, also if its hints name undefined classes."""
    if sys.version_info >= (3, 14):  # by default, it would evaluate the hints
        from annotationlib import Format  # noqa: PLC0415 - new in 3.14

        return signature(function, annotation_format=Format.FORWARDREF)
    return signature(function)


def check_bool(name: str, value: object) -> bool:
    """Return `value`; raise TypeError if it is not a bool. The string "no" would be true."""
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, not {value!r:.60}")
    return value


def text(name: str, value: object) -> str:
    """Return `value`, which must be a valid Unicode string."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a string, not {type(value).__name__}")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{name} is not valid Unicode: {error}") from error
    return value


def user_path(name: str, value: object, *, absolute: bool = True) -> Path:
    """Return the path that a user means by `value`. Each path from a user passes this function.

    A leading `~` becomes the home directory, because no shell expands it in a program, in a TOML
    file or in `--option=~/data`. The function does not access the file.

    Args:
        name: of the argument or setting, for the error.
        absolute: False keeps a relative path relative. Otherwise the path stays valid when the
            program changes its working directory.

    Raises:
        TypeError: `value` is not a string or a path.
        ConfigError: `value` is empty, has a null byte, or begins with an unknown home directory.
            Or the complete path is not UTF-8, which LMDB needs.
    """
    given = os.fspath(value) if isinstance(value, os.PathLike) else value
    if not isinstance(given, str):
        raise TypeError(f"{name} must be a path, not {value!r:.60}")
    # An empty path often comes from a variable that is not set. `Path` would treat it as ".".
    if not given:
        raise ConfigError(f"{name} must be a path, not {value!r:.60}")
    if "\0" in given:
        raise ConfigError(f"{name} {given!r:.60} is not a valid path: it has a null byte")
    _check_utf8(name, given)
    try:
        path = Path(given).expanduser() if given.startswith("~") else Path(given)
    except RuntimeError:
        raise ConfigError(
            f"{name} {given!r:.60} begins with an unknown home directory: use the complete path"
        ) from None
    try:
        complete = path.absolute()
    except FileNotFoundError:
        # The working directory was deleted. Only an access to the path is an error.
        return path
    _check_utf8(name, str(complete))
    # `Path` turns "./~" into "~". A second call would mistake that for the home directory.
    return complete if absolute or str(path).startswith("~") else path


def _check_utf8(name: str, path: str) -> None:
    """Raise ConfigError unless the file system stores `path` as valid UTF-8."""
    with suppress(UnicodeEncodeError):
        if os.fsencode(path) == path.encode():
            return
    raise ConfigError(
        f"{name} {path!a:.200} is not a valid path, because it is not UTF-8: rename the file or "
        "directory. If the name is correct, set the variable PYTHONUTF8=1"
    )


def whole_number(name: str, value: object) -> int:
    """Return `value`; raise TypeError if it is not an int. A bool is not accepted."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be a whole number, not {value!r:.60}")
    return value


def check_int(name: str, value: object, minimum: int = 0) -> int:
    """Return `value`, which must be an int of at least `minimum`."""
    if (number := whole_number(name, value)) < minimum:
        raise ConfigError(
            f"{name} must be a whole number of at least {minimum}, not {short_repr(value)}"
        )
    return number


def check_plain_function(function: object) -> None:
    """Raise TypeError if `function` is not callable, or is a coroutine function."""
    if not callable(function) or iscoroutinefunction(function):
        raise TypeError(f"expected a function without `async`, not {function!r:.60}")


def as_list(name: str, values: object) -> list[object]:
    """Return `values` as a list; raise TypeError if it is a string or not iterable."""
    if isinstance(values, str | bytes | bytearray | memoryview) or not isinstance(values, Iterable):
        raise TypeError(f"{name} must be a list or a set, not {type(values).__name__}")
    return list(values)


def plain_number(value: object) -> object:
    """Return a subclass of `float` or `int`, or an integer of NumPy, as the built-in number.

    Return any other value itself. That includes a number with attributes, such as a member of an
    enum, because the plain number would lose them.
    """
    if isinstance(value, bool) or getattr(value, "__dict__", None):
        return value
    if isinstance(value, float):
        return float(value)
    # NumPy calls its `timedelta64` an integer, too, but gives it no `__index__`.
    return int(value) if isinstance(value, Integral) and hasattr(value, "__index__") else value


def short_repr(value: object) -> str:
    """Return a short `repr`. Python refuses to format numbers with thousands of digits."""
    if isinstance(value, int) and value.bit_length() > 128:
        return f"a number of {value.bit_length()} bits"
    return f"{value!r:.60}"


def require_extra(extra: str, package: str, user: str) -> None:
    """Raise ConfigError with the install command if `package`, which `user` needs, is missing."""
    if find_spec(package) is None:
        raise ConfigError(f"{user} needs {package}: pip install 'raftify-py[{extra}]'")
