"""Shows raftify and its examples another operating system. Use it in a new interpreter on Linux.

Their imports get copies of the standard modules without the names that the system lacks. Other
packages see Linux, so this does not simulate gRPC, LMDB, sockets or the event loop.
"""

from __future__ import annotations

import asyncio
import builtins
import fcntl
import io
import os
import re
import struct
import sys
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

#: Patterns of the missing names, by module. With "*", the module is missing.
_MISSING = {
    "darwin": {
        "fcntl": "F_SET(SIG|LEASE)",
        # macOS has `fsync`, but it is not sufficient.
        "os": "fsync|fdatasync|posix_fa.*|POSIX_FADV.*|memfd_create|pidfd_open|pipe2",
        "select": "epoll",
        "socket": "SOCK_NONBLOCK|SOCK_CLOEXEC|TCP_INFO|TCP_KEEPIDLE",
        "time": "pthread_getcpuclockid",
    },
    "win32": {
        **dict.fromkeys(("fcntl", "grp", "pwd", "resource", "termios", "uvloop"), "*"),
        "asyncio": ".*_unix_.*",
        "faulthandler": "(un)?register",
        "os": (
            "fork|register_at_fork|killpg|get(e?[ug]id|loadavg)|.?chown|fchmod|p(read|write)|"
            "fdatasync|posix_.*|POSIX_.*|memfd_create|pidfd_open|pipe2|sched_.*|f?statvfs|sysconf|"
            "uname|[gs]et_blocking|O_(NOFOLLOW|DIRECTORY|CLOEXEC|NONBLOCK|D?SYNC)"
        ),
        "select": "e?poll|POLL.*",
        "signal": "SIG(HUP|KILL|USR.|CHLD|PIPE|URG|ALRM|QUIT|STOP|CONT)|pthread_.*|siginterrupt",
        "socket": "AF_UNIX|(send|recv)_fds|SOCK_NONBLOCK|SOCK_CLOEXEC|SO_REUSEPORT|TCP_INFO",
        "time": "CLOCK_.*|clock_.*|pthread_.*|tzset",
    },
}
F_FULLFSYNC = 51
F_OFD_SETLKW = 91
#: The paths that were synced with F_FULLFSYNC.
synced: set[Path] = set()


def pretend(system: str) -> None:
    """Begin the simulation of "darwin" or "win32". Call it before the import of raftify."""
    assert "raftify" not in sys.modules
    missing, original = _MISSING[system], builtins.__import__
    changes = _change_to_windows() if system == "win32" else _change_to_macos()
    changes["sys"] = {"platform": system}

    def import_module(name: str, importer: Any = None, *args: Any, **kwargs: Any) -> ModuleType:
        package = (importer or {}).get("__package__") or ""
        if not package.startswith(("raftify", "examples")) or name not in {*missing, *changes}:
            return original(name, importer, *args, **kwargs)
        if missing.get(name) == "*":
            raise ModuleNotFoundError(name)

        def find(attribute: str) -> object:
            if re.fullmatch(missing.get(name, ""), attribute):
                raise AttributeError(f"{system} has no {name}.{attribute}")
            return getattr(original(name), attribute)

        module = ModuleType(name)
        vars(module).update(changes.get(name, {}), __getattr__=find)
        return module

    vars(builtins)["__import__"] = import_module


def _change_to_macos() -> dict[str, dict[str, object]]:
    def control(descriptor: int, command: int, lock: bytes = b"") -> None:
        if command == F_OFD_SETLKW:
            # Linux has another number for this command, and another order of the fields.
            offset, length, pid, kind, whence = struct.unpack("qqihh", lock)
            on_linux = struct.pack("hhqqi0q", kind, whence, offset, length, pid)
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLKW, on_linux)
            return
        assert command == F_FULLFSYNC
        synced.add(Path(f"/proc/self/fd/{descriptor}").readlink())

    return {"fcntl": {"F_FULLFSYNC": F_FULLFSYNC, "fcntl": control}}


def _change_to_windows() -> dict[str, dict[str, object]]:
    def not_implemented(*_: object) -> NoReturn:
        raise NotImplementedError

    def open_file(path: str, *args: Any, **kwargs: Any) -> int:
        if Path(path).is_dir():
            raise PermissionError(13, "Windows cannot open a directory", path)
        return os.open(path, *args, **kwargs)

    def locking(descriptor: int, mode: int, _size: int) -> None:
        fcntl.flock(descriptor, mode)

    for owner, name in ((asyncio.SelectorEventLoop, "add_signal_handler"), (Path, "is_mount")):
        setattr(owner, name, not_implemented)
    assert isinstance(sys.stdout, io.TextIOWrapper)
    sys.stdout.reconfigure(encoding="cp1252")
    sys.addaudithook(_keep_open_files)
    return {
        "os": {"name": "nt", "open": open_file},
        "msvcrt": {"locking": locking, "LK_NBLCK": fcntl.LOCK_EX | fcntl.LOCK_NB},
    }


def _keep_open_files(event: str, arguments: tuple[Any, ...]) -> None:
    """Refuse to delete, rename or replace a file that this process has open, or its directory."""
    if event in ("os.remove", "os.rename"):
        opened = [Path(os.path.realpath(link)) for link in Path("/proc/self/fd").iterdir()]
        for path in arguments[: 1 + (event == "os.rename")]:
            if any(file.is_relative_to(Path(path).absolute()) for file in opened):
                raise PermissionError(13, "Windows cannot move an open file", path)
