"""Compare the coordination service with etcd, and measure the cost of idle watches."""

from __future__ import annotations

import statistics
import sys
from collections import defaultdict
from contextlib import AsyncExitStack

from benchmarks.driver import RATE, Cluster, Program
from benchmarks.load import Round
from benchmarks.run import Run, create_parser
from benchmarks.systems.catalog import Unavailable, build
from examples.support.children import TOP, Child

GO_MODULE = TOP / "benchmarks" / "systems" / "etcd"
ETCD = TOP / "build" / "peers" / "etcd"
INSTALL_GO = "install Go from https://go.dev/dl"
SERVERS = {
    "raftify": Program((sys.executable, "-m", "benchmarks.coordination_node"), ports_per_node=2),
    "etcd": Program((str(ETCD),), ports_per_node=2),
}

#: Title, command, requests in flight, and note.
_CALLS = (
    ("Lock and unlock", "lock", 1, "No contention. The Go client uses one lease for all locks."),
    ("Put, 1 in flight", "write", 1, ""),
    ("Put, 64 in flight", "write", 64, ""),
    ("Watch delivery", "write_watched", 1, "From the start of a put to the arrival of its event."),
)


class Service(Cluster):
    """A cluster that can have the etcd API. Each revision counts as one write."""

    async def go_client(self) -> Child:
        return await self.spawn("go-client", self.leader_index, "", str(ETCD))

    async def load(self, source: Child, command: str, *arguments: object) -> Round:
        result = await super().load(source, command, *arguments)
        if command == "lock":
            self.acknowledged += 2 * result["acknowledged"]
        return result


async def calls(run: Run) -> None:
    async with (
        Service.open(SERVERS["etcd"], run.directory) as etcd,
        Service.open(SERVERS["raftify"], run.directory) as own,
    ):
        rows = [
            ("etcd, Go client", etcd, await etcd.go_client()),
            ("raftify, Go client", own, await own.go_client()),
            ("raftify, Python client", own, await own.client()),
        ]
        for _ in range(run.rounds):
            for title, command, in_flight, note in _CALLS:
                print(title)
                for name, cluster, client in rows:
                    values = await cluster.measure(client, command, in_flight, run.seconds)
                    run.results.table(title, note).record(name, values)
            rows.append(rows.pop(0))


async def watches(run: Run) -> None:
    count = 100 if run.arguments.quick else 10_000
    table = run.results.table(
        f"Puts of raftify with {count:,} watches on keys that do not change",
        "64 in flight. Each kind of watch has its own cluster. The watches use one stream to the "
        "leader, or one for each 100 watches with many clients. The loss is the median of pairs "
        "of consecutive measurements in alternating order.",
    )
    rows = []
    async with AsyncExitStack() as stack:
        for kind in ("exact keys", "no watches", "mixed ranges", "many clients"):
            cluster = await stack.enter_async_context(
                Service.open(SERVERS["raftify"], run.directory)
            )
            if kind == "many clients":
                await (await cluster.client()).call("add_watches", count, kind)
                cluster.acknowledged += count // 100
            elif kind != "no watches":
                await (await cluster.go_client()).call("add_watches", count, kind)
            clients = {"Go": await cluster.go_client(), "Python": await cluster.client()}
            rows.append((kind, cluster, clients))
        for language in ("Go", "Python"):
            rates = defaultdict(list)
            for _ in range(3 * run.rounds):
                for kind, cluster, clients in rows:
                    values = await cluster.measure(clients[language], "write", 64, run.seconds)
                    table.record(f"{language} client, {kind}", values)
                    rates[kind].append(values[RATE])
                rows.reverse()
            for kind in ("exact keys", "mixed ranges", "many clients"):
                pairs = zip(rates[kind], rates["no watches"], strict=True)
                loss = 100 * statistics.median(1 - rate / without for rate, without in pairs)
                run.results.add_target(
                    f"loss in %, {language} client, {kind}", loss, 10, at_most=True
                )


async def streams(run: Run) -> None:
    count = 100 if run.arguments.quick else 10_000
    table = run.results.table(
        f"Puts of raftify with {count:,} idle watch streams on the leader",
        "Go client, 64 in flight. Each stream has one watch and requires a leader, and each "
        "connection has 100 streams. Each row has its own cluster. The loss is the median of "
        "pairs of consecutive measurements in alternating order.",
    )
    async with (
        Service.open(SERVERS["raftify"], run.directory) as plain,
        Service.open(SERVERS["raftify"], run.directory) as watched,
    ):
        await (await watched.go_client()).call("add_streams", count)
        rows = [
            ("no streams", plain, await plain.go_client()),
            ("idle streams", watched, await watched.go_client()),
        ]
        losses = []
        for _ in range(3 * run.rounds):
            rates = {}
            for name, cluster, client in rows:
                values = await cluster.measure(client, "write", 64, run.seconds)
                table.record(name, values)
                rates[name] = values[RATE]
            losses.append(100 * (1 - rates["idle streams"] / rates["no streams"]))
            rows.reverse()
    run.results.add_target("loss in %, idle streams", statistics.median(losses), 20, at_most=True)


PARTS = {"calls": calls, "watches": watches, "streams": streams}


async def measure(run: Run) -> None:
    build(GO_MODULE, ETCD)
    run.results.notes.append(
        "etcd 3.7 and `raftify-cli serve` have their default settings. The Go client is that of "
        "etcd. Each client connects to the leader."
    )
    for name in run.arguments.only:
        with run.part(name):
            await PARTS[name](run)


if __name__ == "__main__":
    parser = create_parser("coordination", __doc__, PARTS, seconds=0.5, storage=False)
    parser.set_defaults(rounds=7)
    try:
        sys.exit(Run(parser).main(measure))
    except Unavailable as error:
        sys.exit(f"{error}; {INSTALL_GO}")
