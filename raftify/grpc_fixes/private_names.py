"""The private names of grpcio that the workarounds use.

Any release of grpcio can remove such a name, but a limit for its version would block its security
fixes. So each workaround takes its name from here, and does nothing if the name is missing. A node
then starts with one warning, and a test fails.
"""

from __future__ import annotations

import logging
import sys
from dataclasses import dataclass
from typing import Any, Final

import grpc

from raftify.grpc_fixes.grpc_forks import POLLER_FUNCTION

#: The compiled module of grpcio. Its logger has the same name.
CORE_MODULE: Final = "grpc._cython.cygrpc"
_CALL_MODULE: Final = "grpc.aio._call"


@dataclass(slots=True)
class PrivateName:
    """An attribute of a module of grpcio, or of a class in that module."""

    module: str
    #: Empty for an attribute of the module.
    class_name: str
    name: str
    #: What happens without the workaround.
    risk: str

    def owner(self) -> Any:
        """Return the module or the class, or None if it is missing."""
        module = sys.modules.get(self.module)
        return getattr(module, self.class_name, None) if self.class_name else module

    def exists(self) -> bool:
        owner = self.owner()
        # A class has only an annotation for an attribute of its instances.
        return hasattr(owner, self.name) or self.name in getattr(owner, "__annotations__", ())


CANCEL: Final = PrivateName(_CALL_MODULE, "Call", "_cancel", "a cancelled call can leak memory")
CORE_CALL: Final = PrivateName(
    _CALL_MODULE, "Call", "_cython_call", "a refused stream can lose its reason"
)
SEND: Final = PrivateName(CORE_MODULE, "_AioCall", "send_serialized_message", CORE_CALL.risk)
BATCH_ERROR: Final = PrivateName(
    CORE_MODULE, "", "ExecuteBatchError", "gRPC can log a traceback when a caller leaves"
)
SERVER_LOOP: Final = PrivateName(
    CORE_MODULE, "AioServer", "_server_main_loop", "the program can crash at its end"
)
POLL: Final = PrivateName(
    CORE_MODULE, "PollerCompletionQueue", POLLER_FUNCTION, "calls can hang after a fork"
)
THREADING: Final = PrivateName(CORE_MODULE, "", "threading", "calls can hang under gevent")
#: The originals of the functions of `grpc.aio` that create channels and servers.
FACTORIES: Final = {
    name: PrivateName(module, "", name, "a tracing library can break the streams")
    for module, name in (
        ("grpc.aio._channel", "insecure_channel"),
        ("grpc.aio._channel", "secure_channel"),
        ("grpc.aio._server", "server"),
    )
}

_ATTRIBUTES: Final = (CANCEL, CORE_CALL, SEND, BATCH_ERROR, SERVER_LOOP, POLL, THREADING)
PRIVATE_NAMES: Final = (*_ATTRIBUTES, *FACTORIES.values())


def warn_of_missing_names(logger: logging.Logger) -> None:
    """Log one warning if the installed grpcio lacks any of the names."""
    missing = [f"{each.name} ({each.risk})" for each in PRIVATE_NAMES if not each.exists()]
    if missing:
        logger.warning(
            "grpcio %s lacks private names that raftify uses: %s. Upgrade raftify, or install an "
            "older grpcio",
            grpc.__version__,
            ", ".join(missing),
        )
