"""Three node processes with or without TLS, and one attacker of each kind."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path

from raftify.api.client.client import RaftServiceClient, create_client
from raftify.settings.config import Config
from raftify.settings.peers import Peer
from raftify.settings.tls import TlsConfig
from raftify.transport.connection.authority import Authority
from tests.robustness.attacks.attacker import FORGED, OK, Attacker
from tests.support.attacks.target import NON_MEMBER_ID, Target
from tests.support.ports import free_address
from tests.support.processes import NodeProcess, ProcessCluster, Writer

MAX_CALLS, MAX_CONNECTIONS = 10, 40
#: Below the limit for one message. Elections on a busy machine do not reach it.
FORGED_TERM = 1_000


class Cluster(ProcessCluster):
    """A cluster whose nodes have a `peer_address`. `callers` has these attackers:

    - "outsider" has never joined. With TLS, it has a member certificate.
    - "member" is a learner without a process. It knows all store ids.
    - "removed", "blocked" (and removed) and "revoked" (but not removed) were such members.
    - "admin", "client" and "read-only" have the certificates of these roles.
    - "foreign" has a member certificate of another authority, and "anonymous" has none.

    Without TLS, only "outsider", "member", "removed" and "blocked" exist.
    """

    def __init__(self, directory: Path, *, has_tls: bool) -> None:
        super().__init__(
            directory,
            tick_interval=0.08,
            max_client_calls=MAX_CALLS,
            max_connections=MAX_CONNECTIONS,
            entry_cache_bytes=1 << 14,  # a growing cache would look like a leak
        )
        self.has_tls = has_tls
        self.authority = Authority.create(directory / "certs")
        self.client_config = Config(tls=self.outsider("operator", "admin").tls)
        self.callers: dict[str, Attacker] = {}
        self.store_ids: dict[int, str] = {}
        self._writers = count()

    async def start(self) -> None:
        addresses = [free_address() for _ in range(3)]

        async def start_node(name: str, address: str) -> None:
            tls = self.outsider(name).tls
            node = await self.add(
                "--cluster", *addresses, "--peer-address", free_address(),
                "--certificate", str(tls.directory) if tls else "",
                "--machine", "tests.robustness.state_machine:Sequences", address=address,
            )  # fmt: skip
            self.store_ids[node.node_id] = await node.ask("store_id")

        await asyncio.gather(*map(start_node, "abc", addresses))
        self.callers["outsider"] = self.outsider("outsider")
        for name in ("member", "removed", "blocked"):
            self.callers[name] = await self.join(name)
        await self.remove(self.callers["removed"])
        await self.remove(self.callers["blocked"], block=True)
        if self.has_tls:
            await self._add_callers_with_tls()

    async def _add_callers_with_tls(self) -> None:
        callers, ca_cert = self.callers, self.directory / "certs/a/ca.pem"
        callers["revoked"] = await self.join("revoked")
        self.authority.revoke("revoked")
        for role in ("admin", "client", "read-only"):
            callers[role] = self.outsider(role, role)
        anonymous = TlsConfig(ca_cert=ca_cert, server_name_override="member.raftify")
        callers["anonymous"] = replace(callers["member"], tls=anonymous)
        other = Authority.create(self.directory / "other-certs").issue("member", "member")
        (other / "ca.pem").write_bytes((other / "ca.pem").read_bytes() + ca_cert.read_bytes())
        callers["foreign"] = replace(callers["member"], tls=TlsConfig(directory=other))
        await self.until_logged("1 revoked certificates")

    def outsider(self, name: str, role: str = "member") -> Attacker:
        tls = TlsConfig(directory=self.authority.issue(name, role)) if self.has_tls else None
        return Attacker(tls, Peer(NON_MEMBER_ID, free_address(), f"store-of-{name}", name=name))

    async def join(self, name: str) -> Attacker:
        """Let a new machine add itself as a learner."""
        leader = (await self.targets())[0]
        attacker = self.outsider(name).claiming(leader.membership.max_id + 1)
        async with attacker.connect(leader) as connection:
            assert await connection.add(attacker.peer) is OK, connection.received
        self.store_ids[attacker.peer.node_id] = attacker.peer.store_id
        return replace(attacker, store_ids=self.store_ids)

    async def remove(self, attacker: Attacker, *, block: bool = False) -> None:
        async with self.admin() as admin:
            if block:
                await admin.admin.block_machines([attacker.peer.name])
            await admin.change_config(remove=[attacker.peer.node_id])

    def admin(self) -> RaftServiceClient:
        return create_client([n.address for n in self.nodes], timeout=30, config=self.client_config)

    async def targets(self) -> list[Target]:
        """Return the client ports of the nodes. The first is that of the leader."""
        leader, tls = await self.leader(), self.client_config.tls
        nodes = sorted(self.nodes, key=lambda node: node is not leader)
        return [await Target.look_up(node.address, tls=tls) for node in nodes]

    def process_of(self, target: Target) -> NodeProcess:
        return next(node for node in self.nodes if node.node_id == target.node_id)

    def logs(self) -> list[str]:
        return [node.log_dir.with_suffix(".log").read_text() for node in self.nodes]

    async def until_logged(self, text: str) -> None:
        await until(lambda: all(text in log for log in self.logs()))

    @asynccontextmanager
    async def under_load(self) -> AsyncIterator[None]:
        """Write during the block. Then check that the cluster continues and has lost nothing."""
        name = f"writer{next(self._writers)}"
        writer = Writer([node.address for node in self.nodes], name, self.client_config, pause=0.05)
        writing = asyncio.create_task(writer.run())
        try:
            await writer.until(1)
            yield
            assert [node.process.returncode for node in self.nodes] == [None] * 3, "a node stopped"
            await writer.until(3)
        finally:
            writing.cancel()
            await asyncio.wait([writing])
        for dump in await self.dumps():
            assert dump["counts"][name] >= int(writer.acknowledged[-1].split("-")[1])
            assert not {*dump["order"]} & {*writer.acknowledged}, "acknowledged writes are lost"
            assert FORGED not in dump["counts"], "a forged entry or snapshot was applied"
            assert dump["term"] < FORGED_TERM, "a forged term was accepted"
            assert {*dump["membership"]["voters"]} == {node.node_id for node in self.nodes}
        for log in self.logs():
            for text in ("Traceback", "\x1b", f"\n{FORGED}", *self.store_ids.values()):
                assert text not in log, f"a log in {self.directory} contains {text!r}"


async def until(condition: Callable[[], object]) -> None:
    """Wait for a change in another process."""
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.02)


async def until_dumped(node: NodeProcess, key: str, value: object) -> None:
    async with asyncio.timeout(20):
        while (await node.ask("dump"))[key] != value:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.02)
