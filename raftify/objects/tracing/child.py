"""Prepares the template and each child for the forwarding of spans (`forwarding.py`)."""

from __future__ import annotations

import importlib
import time
from typing import TYPE_CHECKING, Final

from raftify.objects.tracing.forwarding import AskProvider, MemberSocket
from raftify.objects.tracing.spans import API_MODULE, Providers, global_provider, logging_errors

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

#: Seconds for which a child assumes that the member still has no tracer provider.
_ASK_SECONDS: Final = 0.5


def prepare_template(*, has_api: bool) -> None:
    """Call this in the template, after the import of the class.

    Args:
        has_api: the member has imported OpenTelemetry, which the module of the class may not do.
    """
    with logging_errors():
        if has_api:
            importlib.import_module(API_MODULE)
        # The import can have set a provider. The children do not use its exporters, whose threads
        # and gRPC channels would not survive a fork.
        if shutdown := getattr(global_provider(), "shutdown", None):
            shutdown()


def forward_spans(connection: MemberSocket) -> None:
    """Send all spans of this process to the member, as soon as the member has a provider."""
    Providers.find = _ProviderSearch(connection).find


class _ProviderSearch:
    """Asks the member until it has a provider. A program can set one after its node has started."""

    def __init__(self, connection: MemberSocket) -> None:
        self._connection = connection
        self._provider: TracerProvider | None = None
        self._next_question = 0.0

    def find(self) -> TracerProvider | None:
        if self._provider is None and time.monotonic() >= self._next_question:
            if self._connection.ask(AskProvider(), default=False):
                from raftify.objects.tracing.child_tracer import install  # noqa: PLC0415 - optional

                self._provider = install(self._connection)
            self._next_question = time.monotonic() + _ASK_SECONDS
        return self._provider
