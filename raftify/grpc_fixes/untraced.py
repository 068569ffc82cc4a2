"""Keeps the interceptors of tracing libraries off raftify's channels and servers.

OpenTelemetry and Sentry replace the functions of `grpc.aio` that create channels and servers, so
that each one gets their interceptors. These interceptors break the streams of a node. For example,
they expect that a handler yields its responses, but a node writes them to the context of the call.

The private modules that define the functions keep the originals. So it does not matter whether the
program installs such a library before or after it imports raftify. This module changes nothing in
`grpc.aio`, and the program's channels and servers stay traced.

Upstream: https://github.com/open-telemetry/opentelemetry-python-contrib/issues/3066
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc

from raftify.grpc_fixes.private_names import FACTORIES


def untraced(name: str) -> Callable[..., Any]:
    """Return the original of the function `name` of `grpc.aio`; see `FACTORIES`."""
    original = FACTORIES[name]
    public: Callable[..., Any] = getattr(grpc.aio, name)
    return getattr(original.owner(), original.name, public)
