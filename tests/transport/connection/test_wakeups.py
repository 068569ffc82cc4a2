"""The reader of gRPC's events is called for each byte in its socket."""

from __future__ import annotations

import socket

import pytest

from raftify.transport.grpc_fixes import _read_all


@pytest.mark.real
def test_the_reader_is_not_called_after_it_has_closed_the_socket() -> None:
    source, target = socket.socketpair()
    received = bytearray()

    def read() -> None:
        received.extend(source.recv(1))
        if len(received) == 2:
            source.close()

    with source, target:
        target.send(b"abc")
        _read_all(source, read)
    assert received == b"ab"
