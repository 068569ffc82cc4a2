"""Checks the limit of docs/explanation/memory.md: a client attacks three members with TLS."""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import tempfile
import time
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from raftify import Config, TlsConfig
from raftify.coordination.etcd import etcd_pb2 as etcd
from raftify.coordination.start import connect
from raftify.errors import QuotaExceeded
from raftify.raft.transport.connection.authority import Authority
from raftify.raft.transport.connection.tls import channel_credentials
from tests.robustness.attacks import memory_attacks
from tests.robustness.process_metrics import memory_of
from tests.support.arguments import positive
from tests.support.network.etcd_stub import stub
from tests.support.ports import free_address
from tests.support.programs import end, program

GUIDE = Path(__file__).parents[3] / "docs/explanation/memory.md"
#: Seconds for a call of the regular client. The attacker can cause an election on a busy machine.
_PATIENCE = 30.0
#: MiB above which a member is killed, to protect the machine.
_GUARD = 4 << 10
#: The statuses of an election, and of gRPC's full queue of new calls.
_REPEATED = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


def documented_terms() -> tuple[dict[str, int], int]:
    """Return the MiB of each row of the guide's formula, and their total."""
    rows = re.findall(r"^\| \**([^|*]+)\** \|.*\| \**([\d,]+) MiB\** \|$", GUIDE.read_text(), re.M)
    terms = {name: int(value.replace(",", "")) for name, value in rows}
    return terms, terms.pop("Total")


@dataclass
class Outcome:
    """`peaks` has the largest memory of a member in MiB, for each phase."""

    peaks: dict[str, int] = field(default_factory=dict)
    calls: int = 0
    quota_errors: int = 0
    slowest: float = 0.0

    def __str__(self) -> str:
        return (
            f"peak memory {max(self.peaks.values())} MiB, limit {documented_terms()[1]} MiB; "
            f"{self.calls} regular calls, {self.quota_errors} quota errors, "
            f"slowest {self.slowest:.1f} s"
        )


class AttackedService(AsyncExitStack):
    """Three members with the default settings, and a regular client."""

    def __init__(self, directory: Path, report: Callable[[str], object]) -> None:
        super().__init__()
        self._directory, self._report = directory, report
        self._authority = Authority.create(directory / "certs")
        self._tls = TlsConfig(directory=self._authority.issue("regular", "client"))
        self._gateways = {free_address(): free_address() for _ in range(3)}
        self._members: list[Process] = []
        self._phase, self._slowest = "start", 0.0
        self.outcome = Outcome()

    async def run(self, seconds: float, only: str = "") -> None:
        """Raise an exception if a call of the regular client fails, or the restart."""
        for number in range(3):
            self._authority.issue(f"member{number}", "member", hosts=["127.0.0.1"])
        await self._start()
        credentials = channel_credentials(self._tls)
        channels = [
            await self.enter_async_context(grpc.aio.secure_channel(address, credentials))
            for address in self._gateways
        ]
        async with asyncio.TaskGroup() as tasks:
            measuring = tasks.create_task(self._measure())
            for key in memory_attacks.LARGE_KEYS:
                put = etcd.PutRequest(key=key, value=memory_attacks.VALUE)
                await self._etcd(partial(stub(channels[0], "Put"), put))
            lease = etcd.LeaseGrantRequest(TTL=int(2 * _PATIENCE), ID=1)
            await self._etcd(partial(stub(channels[0], "LeaseGrant"), lease))
            attack = asyncio.ensure_future(self._attack(seconds, only))
            self.callback(attack.cancel)
            await asyncio.gather(
                attack, self._use_library(attack), *(self._use_etcd(c, attack) for c in channels)
            )
            self._next_phase("restart")
            for member in self._members:
                await end(member)
            await self._start()
            for channel in channels:
                request = etcd.RangeRequest(key=memory_attacks.LARGE_KEYS[0])
                assert (await self._etcd(partial(stub(channel, "Range"), request), 120)).kvs
            self._next_phase("")
            measuring.cancel()

    async def _start(self) -> None:
        self._members = []
        for number, (address, gateway) in enumerate(self._gateways.items()):
            name = f"member{number}"
            member = program(
                "-m", "raftify.cli.main", "serve", f"--address={address}", f"--gateway={gateway}",
                f"--cluster={','.join(self._gateways)}", f"--data-dir={self._directory / name}",
                f"--certs={self._directory / 'certs' / name}",
                stderr=self.enter_context((self._directory / f"{name}.log").open("ab")),
                PYTHONHASHSEED="random",  # a new interpreter instead of a fork of the tests
            )  # fmt: skip
            self._members.append(await self.enter_async_context(member))

    async def _attack(self, seconds: float, only: str) -> None:
        addresses = [address for pair in self._gateways.items() for address in pair]
        arguments = str(self._authority.issue("attacker", "client")), str(seconds), only, *addresses
        async with program("-m", memory_attacks.__name__, *arguments, stderr=None) as attacker:
            assert attacker.stdout is not None
            async for line in attacker.stdout:
                self._next_phase(line.decode().strip())
            assert await attacker.wait() == 0

    def _next_phase(self, name: str) -> None:
        peak = self.outcome.peaks.get(self._phase, 0)
        self._report(f"{peak:5} MiB  slowest call {self._slowest:4.1f} s  {self._phase}")
        self._phase, self._slowest = name, 0.0

    async def _measure(self) -> None:
        peaks = self.outcome.peaks
        while True:
            for member in self._members:
                with suppress(OSError, KeyError):  # it is being restarted
                    size = memory_of(member.pid)[0] >> 10
                    peaks[self._phase] = max(peaks.get(self._phase, 0), size)
                    assert size < _GUARD, f"a member has {size} MiB during {self._phase}"
            await asyncio.sleep(0.02)

    # -- the regular client -----------------------------------------------------------------

    async def _timed(self, call: Awaitable[Any], patience: float = _PATIENCE) -> Any:
        start = time.monotonic()
        async with asyncio.timeout(patience):
            result = await call
        self.outcome.calls += 1
        if self._phase not in ("start", "restart"):
            self._slowest = max(self._slowest, time.monotonic() - start)
            self.outcome.slowest = max(self.outcome.slowest, self._slowest)
        return result

    async def _etcd(self, call: Callable[[], Awaitable[Any]], patience: float = _PATIENCE) -> Any:
        """Repeat a call after `_REPEATED`. None stands for NOSPACE."""

        async def repeat() -> Any:
            while True:
                try:
                    return await call()
                except grpc.aio.AioRpcError as error:
                    if "database space exceeded" in (error.details() or ""):
                        self.outcome.quota_errors += 1
                        return None
                    # grpc.aio hides the status if a stream ends before its first request is sent.
                    has_ended = "SendMessageOperation" in (error.debug_error_string() or "")
                    if error.code() not in _REPEATED and not has_ended:
                        raise
                    if self._phase not in ("start", "restart"):
                        self._report(f"repeating a call after {error.details()}")
                await asyncio.sleep(0.1)

        return await self._timed(repeat(), patience)

    async def _use_etcd(self, channel: grpc.aio.Channel, attack: asyncio.Future[None]) -> None:
        async def renew() -> Any:
            call = stub(channel, "LeaseKeepAlive")(iter([etcd.LeaseKeepAliveRequest(ID=1)]))
            return [response async for response in call][0]  # noqa: RUF015 - to its end

        large = etcd.RangeRequest(key=memory_attacks.LARGE_KEYS[0])
        while not attack.done():
            await self._etcd(partial(stub(channel, "Put"), etcd.PutRequest(key=b"a", value=b"b")))
            assert (await self._etcd(partial(stub(channel, "Range"), large))).kvs
            assert (await self._etcd(renew)).TTL
            delete = etcd.DeleteRangeRequest(key=b"a")
            assert await self._etcd(partial(stub(channel, "DeleteRange"), delete))
            await asyncio.sleep(0.2)

    async def _use_library(self, attack: asyncio.Future[None]) -> None:
        client = connect([*self._gateways], timeout=_PATIENCE, config=Config(tls=self._tls))
        async with client as cluster, cluster.lock("held", ttl=2 * _PATIENCE):
            values = cluster.map("values", int)
            while not attack.done():
                expected: int | None = self.outcome.calls
                try:
                    await self._timed(values.set("a", expected or 0))
                except QuotaExceeded:
                    self.outcome.quota_errors, expected = self.outcome.quota_errors + 1, None
                assert await self._timed(values.get("a")) == expected
                await self._timed(values.delete("a"))
                await asyncio.sleep(0.2)


async def attack_service(directory: Path, seconds: float, only: str = "") -> Outcome:
    async with AttackedService(directory, partial(print, flush=True)) as service:
        await service.run(seconds, only)
    return service.outcome


def main() -> int:
    parser = argparse.ArgumentParser(f"python -m {__spec__.name}", description=__doc__)
    parser.add_argument("--minutes", type=positive, default=10.0)
    parser.add_argument("--only", default="", help="a pattern for the names of the attacks")
    parser.add_argument("--directory", type=Path, help="keep the data and the logs in this new one")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = arguments.directory or Path(name)
        outcome = asyncio.run(attack_service(directory, 60 * arguments.minutes, arguments.only))
    print(outcome)  # noqa: T201 - it is a program
    return int(max(outcome.peaks.values()) >= documented_terms()[1])


if __name__ == "__main__":
    sys.exit(main())
