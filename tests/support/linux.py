"""System calls of Linux that `os` and `signal` lack in some builds, such as that of conda-forge."""

from __future__ import annotations

import ctypes
import os

#: These numbers are the same on x86 and ARM. An older C library has no functions for them.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434


def pidfd_open(pid: int) -> int:
    return _call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    _call(_PIDFD_SEND_SIGNAL, descriptor, number, None, 0)


def _call(*arguments: object) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
