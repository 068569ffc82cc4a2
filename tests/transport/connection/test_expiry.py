"""Metrics and warnings about the expiry of certificates."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify.settings.config import Config
from raftify.settings.tls import TlsConfig
from raftify.transport.connection.tls import CertificateExpiryMonitor, days_left
from tests.support.certificates import DAY, HOST, Authority
from tests.support.simulation import virtual_time
from tests.transport.fakes import LOGGER, Machines

DAY_SECONDS = DAY.total_seconds()


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if "expire" in r.getMessage()]


@pytest.mark.real
async def test_a_node_logs_a_warning_when_it_starts(
    machines: Machines, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    authority.issue("soon", HOST, "soon.raft", valid=3 * DAY)
    tls = authority.node("soon")
    assert days_left(tls) is None
    await machines.start(1, config=Config(tls=tls))
    left = days_left(tls)
    assert left is not None
    assert 2.9 < left < 3
    [warning] = warnings(caplog)
    assert "soon.pem or its issuer expires in 3.0 days" in warning


@pytest.mark.real
async def test_a_certificate_with_enough_time_causes_no_warning(
    machines: Machines, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    await machines.start(1, config=Config(tls=authority.node("later")))
    await machines.start(2)
    assert warnings(caplog) == []


@virtual_time
async def test_certificates_are_checked_daily(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This includes replaced certificates. The checks end when the node stops."""
    authority = Authority(tmp_path)
    authority.issue("node", HOST, valid=16.5 * DAY)
    loop = asyncio.get_running_loop()
    began, now = loop.time(), authority.made

    def clock() -> float:
        return now.timestamp() + loop.time() - began

    watch = CertificateExpiryMonitor(authority.tls("node"), LOGGER, clock)
    watch.start()
    await asyncio.sleep(2.2 * DAY_SECONDS)
    assert warnings(caplog) == []
    await asyncio.sleep(2 * DAY_SECONDS)
    assert [w.partition(" expires ")[2][:12] for w in warnings(caplog)] == [
        "in 13.5 days",
        "in 12.5 days",
    ]
    authority.issue("node", HOST, valid=100 * DAY)
    await asyncio.sleep(5 * DAY_SECONDS)
    assert len(warnings(caplog)) == 2
    watch.stop()
    await asyncio.sleep(200 * DAY_SECONDS)
    assert len(warnings(caplog)) == 2


@virtual_time
async def test_the_warning_is_repeated_for_an_expired_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path)
    tls = authority.tls("node")
    watch = CertificateExpiryMonitor(
        tls, LOGGER, lambda: authority.made.timestamp() + 31.5 * DAY_SECONDS
    )
    watch.start()
    watch.stop()
    assert "expired 1.5 days ago" in warnings(caplog)[0]


def test_without_certificates_there_is_no_expiry(tmp_path: Path) -> None:
    assert days_left(None) is None
    client = TlsConfig(ca_cert=Authority(tmp_path).ca_cert, require_client_cert=False)
    assert days_left(client) is None
