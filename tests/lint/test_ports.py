"""Tests that run in parallel use different ports."""

from __future__ import annotations

import re
import socket
from itertools import pairwise

import pytest

from examples.support.children import TOP
from tests.support import ports


def test_each_worker_has_its_own_range_below_the_ephemeral_ports() -> None:
    ranges = [ports.port_range(f"gw{number}") for number in range(10)]
    assert all(a.stop <= b.start for a, b in pairwise(ranges))
    assert ranges[-1].stop <= 32_768
    assert ports.port_range("") == ranges[-1]


def test_documented_ports_are_not_ephemeral() -> None:
    """The system could use such a port for a connection while a node is stopped."""
    pages = [TOP / "README.md", TOP / "Makefile"]
    for folder in ("docs", "examples", "raftify"):
        pages += [p for p in (TOP / folder).rglob("*") if p.suffix in (".md", ".py", ".toml")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    ports = {int(port) for port in re.findall(r"(?:\d|\]|[a-z]):(\d{4,5})\b", text)}
    assert 7171 in ports
    assert max(ports) < 32_768


@pytest.mark.real
def test_used_ports_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = ports.free_ports(2)
    assert first != second
    with socket.create_server(("127.0.0.1", first)):
        monkeypatch.setattr(ports, "_ports", iter([first, second]))
        assert ports.free_port() == second
