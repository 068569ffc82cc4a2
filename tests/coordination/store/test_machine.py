"""The state machine with generated calls, foreign bytes and other versions."""

from __future__ import annotations

import io
import re
import sys
from collections import Counter, defaultdict
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import cache
from itertools import pairwise
from random import Random
from typing import Any, get_args

import pytest
from msgspec import msgpack

from raftify import errors
from raftify.concurrency.leases.backend import BlockEnd
from raftify.coordination.store import protocol, snapshot
from raftify.coordination.store.key_values import EntryClock
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.operations import (
    ALL,
    Compare,
    DeleteRange,
    Put,
    Range,
    StoredKey,
    StoreError,
    Txn,
    TxnOp,
)
from raftify.coordination.store.quota import LEASE_BYTES, Limits, ResultSize, stored_size
from raftify.coordination.store.state import Coordination, lock_key
from raftify.coordination.store.steps import finish
from raftify.testing import StateMachineSuite
from tests.support.coordination import ServiceMembers, simulated_service

METHODS = {m.name: m for m in (*protocol.COMMANDS.values(), *protocol.QUERIES.values())}
(SET_LIMIT,) = protocol.SETTINGS.values()
NAMES = ("a", "a/b")


def request(name: str, *args: object) -> bytes:
    return METHODS[name].encode_request(args, {})


class Replicas:
    """Two machines with the same entries. The second one is often restored from a snapshot."""

    def __init__(self, seed: int, *, is_hostile: bool = False) -> None:
        self.random, self.is_hostile = Random(seed), is_hostile
        self.machines = [CoordinationMachine(), CoordinationMachine()]
        self.state = self.machines[0].state
        self.index, self.elapsed, self.recoveries = 0, 0.0, 0
        self.jobs, self.refused = [0], set[str]()
        self.succeeded, self.requests = set[str](), list[bytes]()

    def run(self, name: str, *args: object) -> Any:
        data, results = request(name, *args), set[bytes]()
        is_command = METHODS[name].key in protocol.COMMANDS
        self.index += 1
        self.requests.append(data)
        for machine in self.machines:
            machine.entry_index, machine.entry_elapsed = self.index, self.elapsed
            machine.entry_recoveries = self.recoveries
            results.add(machine.apply(data) if is_command else machine.query(data))
        (response,) = results
        assert self.state == self.machines[1].state
        result = METHODS[name].decode_result(response, errors.CommandFailed)
        self.succeeded.add(name)
        return result

    def arguments(self) -> dict[str, tuple[object, ...]]:
        """Return arguments for each method. Many of them refer to earlier results."""
        pick, state = self.random.choice, self.state
        name, job, lease = pick(NAMES), pick(self.jobs[-3:]), pick([0, 7, *state.leases])
        seconds = pick([0, 0.5, 0.5, 3, 3, -1, float("nan"), float("inf")])
        number = pick([0, 0, 1, 2, state.revision, state.revision - 3, -(1 << 63), (1 << 64) - 1])
        label = pick([b"", b"a", b"b", b"c", bytes(13)])
        keys = [b"", b"k", b"l", b"maps/m/k", lock_key(name, lease)]
        if self.is_hostile:  # a client of etcd can write the keys of the queues
            keys += [
                *state.sorted_keys,
                b"queue-timers/0x",
                b"queues/a/ready/x",
                b"queues/a/taken/x",
            ]
        key, end = pick(keys), pick([b"", b"", b"n", ALL if self.is_hostile else b""])
        put = Put(key, pick([b"", b"1"]), lease, *(self.random.random() < 0.2 for _ in range(3)))
        read, delete = Range(key, end, pick([0, 1]), number), DeleteRange(key, end, prev_kv=True)
        compare = (Compare(pick(keys), "version", ">", 0),)
        return {
            "put": (put,),
            "delete": (delete,),
            "txn": (Txn(compare, (TxnOp(put=put), TxnOp(read)), (TxnOp(delete=delete),)),),
            "compact": (number,),
            "grant": (seconds, pick([0, number])),
            "renew": (lease,),
            "revoke": (lease,),
            "expire": (),
            "set_gateway": (number, pick(["", "a:1", "a"])),
            "request_lock": (name, seconds, number, b"", label),
            "renew_leases": ([lease, number],),
            "withdraw": (label,),
            "write_item": (key, pick([None, b"1"]), pick([seconds, "keep"]), pick([None, number])),
            "enqueue": (name, b"1", pick(["", "k"]), seconds),
            "take": (name, seconds, number, label),
            "release": (pick([job, job, lease]), pick(get_args(BlockEnd)), seconds),
            "range": (read,),
            "current_revision": (),
            "lock_position": (name, number, 1),
            "contenders": (name, pick([None, number])),
            "page": (key, end, number),
            "usage": (),
            "lock_page": (pick([b"", b"a/"]), number),
            "queue_page": (pick([key, b"queues/"]), pick([None, number])),
        }

    def step(self) -> None:
        self.elapsed += self.random.choice([0, 0, 0.1])
        name, args = self.random.choice([*self.arguments().items()])
        before, digest = {*self.state.values}, self.state.digest()
        size, quota = self.state.data_bytes, self.state.limits.data_bytes
        taken = [kv.lease for kv in self.state.values.values() if b"/taken/" in kv.key]
        try:
            result = self.run(name, *args)
        except (StoreError, errors.ConfigError, errors.QuotaExceeded) as error:
            assert self.state.digest() == digest
            if isinstance(error, errors.QuotaExceeded):
                self.refused.add(name)
                unlimited = replace(deepcopy(self.state), limits=Limits())
                getattr(unlimited, name)(*args)
                assert unlimited.data_bytes > max(size, quota)
            return
        assert self.state.data_bytes <= max(size, quota) or name == "take"
        assert METHODS[name].key in protocol.COMMANDS or self.state.digest() == digest
        if name == "take" and result.own:
            self.jobs.append(result.own.lease)
        elif name == "release" and not self.is_hostile:
            assert not self.run(name, *args)
            now = self.state.values.keys()
            items = [key for key in before if b"/items/" in key]
            gone = [key for key in items if not {key, key.replace(b"items", b"dead")} & now]
            assert len(gone) == (result and args[1] == "done" and args[0] in taken)
        elif name == "expire":
            assert all(lease.deadline > self.elapsed for lease in self.state.leases.values())

    def steps(self, count: int) -> Replicas:
        for _ in range(count):
            self.step()
        return self


def check_keys(state: Coordination) -> None:
    assert state.sorted_keys == sorted(state.values)
    keys_bytes = sum(map(stored_size, state.values.values()))
    assert state.data_bytes == keys_bytes + LEASE_BYTES * len(state.leases)
    assert state.contender_count == len(state.lock_page(b"", 0))
    for name in NAMES:
        tokens = [kv.create_revision for kv in state.contenders(name).kvs]
        found = [kv for kv in state.values.values() if kv.key == lock_key(name, kv.lease)]
        assert tokens == sorted(kv.create_revision for kv in found if kv.lease)
        holders = [t for t in tokens if (p := state.lock_position(name, t, 1)) and not p.blockers]
        assert holders == sorted(tokens)[:1]
    for lease_id in state.leases:
        info = finish(state.select_lease(lease_id, ResultSize(1 << 30), with_keys=True))
        reads = Txn(success=tuple(TxnOp(Range(key)) for key in info.keys))
        assert all(found.kvs[0].lease == lease_id for found in state.read_txn(reads).results)
        assert 0 <= info.remaining <= info.ttl + 1e-5
    attached = {(lease.id, key) for lease in state.leases.values() for key in lease.keys}
    assert attached == {(kv.lease, kv.key) for kv in state.values.values() if kv.lease}
    # The history, which the watches read, is ordered and leads to the current values.
    replayed: dict[bytes, StoredKey | None] = {}
    for current, previous in state.history:
        assert replayed.get(current.key, previous) == previous
        assert previous is None or previous.mod_revision < current.mod_revision
        replayed[current.key] = current if current.version else None
    assert all(state.values.get(key) == kv for key, kv in replayed.items())


def check_queues(keys: list[bytes]) -> None:
    """Each item is ready, is taken, or has one timer, unless it follows an item with its key."""
    places = [k.split(b"/", 5)[5] for k in keys if k.startswith(b"queue-timers/")]
    places += [k.split(b"/", 3)[3] for k in keys if re.match(rb"queues/.*/(ready|taken)/", k)]
    groups = defaultdict[tuple[bytes, bytes], list[bytes]](list)
    for _, queue, _, item_id in (k.split(b"/", 3) for k in keys if b"/items/" in k):
        groups[queue, item_id.partition(b"/")[2] or item_id].append(item_id)
    assert Counter(places) == Counter(items[0] for items in groups.values())
    assert all(len(items) <= 2 for items in groups.values())


@pytest.mark.parametrize("seed", range(4))
def test_generated_calls_keep_the_invariants_and_survive_snapshots(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "_ARRAY_BYTES", 5000)
    replicas = Replicas(seed, is_hostile=seed % 2 == 1)
    first, second = replicas.machines
    first.state.limits = second.state.limits = Limits(history_bytes=100_000)
    for number in range(1, 1500):
        valid = {
            lease.id for lease in first.state.leases.values() if lease.deadline > replicas.elapsed
        }
        if number % 100 == 0:
            replicas.recoveries += number == 700
            replicas.run("expire")
            assert valid == {*first.state.leases}
        replicas.step()
        check_keys(first.state)
        if not replicas.is_hostile:
            check_queues(first.state.sorted_keys)
        if number % 20 == 0:
            assert first.snapshot() == second.snapshot()
            second.restore(second.snapshot())
            assert (second.state, second.digest()) == (first.state, first.digest())
    assert replicas.succeeded == METHODS.keys()


def test_the_quota_refuses_exactly_the_calls_that_exceed_it() -> None:
    replicas = Replicas(1, is_hostile=True)
    for machine in replicas.machines:
        machine.state.set_limit("history_bytes", 5000)
    for _ in range(120):
        quota = min(max(replicas.state.data_bytes + replicas.random.randrange(-999, 1999), 1), 9999)
        for machine in replicas.machines:
            machine.entry_is_from_leader = True
            machine.apply(SET_LIMIT.encode_request(("data_bytes", quota), {}))
            machine.entry_is_from_leader = False
        replicas.machines[1].restore(replicas.machines[1].snapshot())
        check_keys(replicas.steps(25).state)
    assert replicas.refused == {"put", "txn", "grant", "request_lock", "write_item", "enqueue"}


@pytest.mark.parametrize("kind", ["locks", "jobs", "delayed items"])
def test_one_command_ends_a_bounded_number_of_leases_and_timers(kind: str) -> None:
    state = Coordination()
    for number in range(1000):
        if kind == "locks":
            state.request_lock(f"{number}", 1, 1, b"")
        else:
            state.enqueue("q", b"1", "", 0 if kind == "jobs" else 1)
            state.take("q", 1, 5)
    state.clock, events = EntryClock(elapsed=2), [len(state.history)]
    while state.expire():
        events.append(len(state.history))
    assert 0 < max(b - a for a, b in pairwise([*events, len(state.history)])) <= 400
    assert state.seconds_until_expiry() is None
    assert sum(b"/ready/" in key for key in state.values) == (0 if kind == "locks" else 1000)


def test_a_request_with_many_values_is_not_decoded() -> None:
    machine, count = CoordinationMachine(), 1_000_000
    operations = b"\x91\x92\x90\xdd" + count.to_bytes(4) + b"\x90" * count
    for data in (b"coordination/1/txn " + operations, request("renew_leases", [1] * 10_000)):
        with pytest.raises(errors.RejectEntry, match="too many"):
            machine.apply(data)
    reads = (TxnOp(Range(b"k" * 300, b"l" * 20, 1 << 40, -1, "create_revision")),) * 128
    largest = Txn((Compare(b"k", "version", "==", 0),) * 128, reads, reads)
    assert METHODS["txn"].decode_result(machine.apply(request("txn", largest)), errors.Rejected)


@pytest.mark.parametrize("code", [1, -1])
def test_a_large_request_with_an_extension_is_rejected(code: int) -> None:
    """The code -1 is the timestamp of MessagePack, which msgspec can decode."""
    machine, large = CoordinationMachine(), bytes(2 * protocol.MAX_VALUES)
    valid = request("put", Put(b"the key", large))
    for value, content in ((b"the key", bytes(4)), (large, large)):
        extension = msgpack.encode(msgpack.Ext(code, content))
        with pytest.raises(errors.RejectEntry, match="arguments of put"):
            machine.apply(valid.replace(msgpack.encode(value), extension))
    assert METHODS["put"].decode_result(machine.apply(valid), errors.Rejected)


class TestCoordinationMachine(StateMachineSuite):
    """It also applies the entries in processes with other hash seeds."""

    def make(self) -> CoordinationMachine:
        return CoordinationMachine()

    def entries(self) -> list[bytes]:
        return generated_requests()

    def queries(self) -> list[bytes]:
        return [request("range", Range(ALL, ALL)), request("contenders", "a")]


@cache
def generated_requests() -> list[bytes]:
    return Replicas(1, is_hostile=True).steps(200).requests


def test_a_snapshot_has_the_state_of_its_start() -> None:
    replicas, file = Replicas(0).steps(300), io.BytesIO()
    replicas.run("grant", 100, 5)
    expected, write = deepcopy(replicas.state), replicas.machines[0].write_snapshot(file)
    replicas.elapsed += 1
    replicas.run("renew", 5)
    replicas.steps(300)
    write()
    assert CoordinationMachine.decode(file.getvalue()).state == expected != replicas.state


@pytest.mark.parametrize(
    ("name", "one", "other"),
    [
        ("put", (Put(b"k", b"1"),), (Put(b"k", b"2"),)),
        ("put", (Put(b"k", lease=1),), (Put(b"k", lease=2),)),
        ("renew", (1,), (2,)),
        ("grant", (20, 3), (21, 3)),
        ("set_gateway", (1, "a:1"), (1, "a:2")),
    ],
)
def test_different_states_have_different_digests(name: str, one: Any, other: Any) -> None:
    digests = set()
    for args in (one, other):
        replicas = Replicas(0)
        replicas.run("grant", 10, 1)
        replicas.run("grant", 11, 2)
        replicas.elapsed = 1
        replicas.run(name, *args)
        digests.add(replicas.machines[0].digest())
    assert len(digests) == 2


def nested_txn(levels: int) -> bytes:
    return b"\x93\x90\x91\x94\xc0\xc0\xc0" * (levels - 1) + b"\x90" * levels


#: The first field fails a decoder without types, and a decoder with types skips the second one.
DEEP_FIELD = b"\x82\xa1a\x81\x80\x00\xa1b" + b"\x91" * 2000 + b"\x00"
INVALID = [
    b"",
    b"\xc1",
    DEEP_FIELD,
    b"\x91" + DEEP_FIELD,
    b"\x91\x94\x90\x90\x90" + DEEP_FIELD,
    b"\x91\x93\xdd\xff\xff\xff\xff",  # announces 32 GiB
    b"\x91\x93\x91\x94\xc4\x01k\xa1\xff\xa1>\x00\x90\x90",  # not UTF-8
    b"\x91\xc7\x0c\xff" + b"\x00" * 4 + b"\x7f" * 8,  # a timestamp that overflows
    *(b"\x91" + nested_txn(levels) for levels in (31, 250, 400, 100_000)),
]


@simulated_service()
async def test_an_invalid_request_fails_alone(members: ServiceMembers) -> None:
    async with members.cluster.client() as client:
        setting = SET_LIMIT.encode_request(("data_bytes", 1), {})
        for data in [b"", b"coordination/2/expire \x90", request("current_revision"), setting]:
            with pytest.raises(errors.RejectEntry, match="has no request"):
                await client.session().propose(data)
        with pytest.raises(errors.QueryFailed, match="has no request"):
            await client.query(request("put", Put(b"k")))
        for arguments in INVALID:
            with pytest.raises(errors.RejectEntry, match="arguments of txn"):
                await client.propose(b"coordination/1/txn " + arguments)
            with pytest.raises(errors.QueryFailed, match="arguments of range"):
                await client.query(b"coordination/1/range " + arguments)
        await client.propose(b"coordination/1/txn \x91" + nested_txn(30))
        await client.propose(request("put", Put(b"k")))
    assert (await members.state()).revision == 2


def test_a_rejection_does_not_depend_on_the_recursion_limit() -> None:
    messages, limit = set[str](), sys.getrecursionlimit()
    for other in (300, 3000):
        sys.setrecursionlimit(other)
        try:
            CoordinationMachine().apply(b"coordination/1/txn \x91" + nested_txn(200))
        except errors.RejectEntry as error:
            messages.add(f"{error}")
        finally:
            sys.setrecursionlimit(limit)
        assert len(messages) == 1


def damaged(data: bytes, random: Random) -> bytes:
    position = random.randrange(len(data))
    part = random.choice([b"", random.randbytes(1), random.choice(INVALID[:-1])])
    return data[:position] + part + data[position + 1 :]


def test_damaged_requests_cause_no_other_error() -> None:
    replicas, machine = Replicas(0), CoordinationMachine()
    for _ in range(100):
        for name, args in replicas.arguments().items():
            run = machine.apply if METHODS[name].key in protocol.COMMANDS else machine.query
            with suppress(errors.RejectEntry):
                assert b"CommandFailed" not in run(damaged(request(name, *args), replicas.random))
    assert CoordinationMachine.decode(machine.snapshot()).state == machine.state


def test_an_invalid_response_causes_a_typed_error() -> None:
    other_class = msgpack.encode(("SystemExit", "", 0))
    for data in [*INVALID, *(b"\xc1" + data for data in (*INVALID, other_class))]:
        with pytest.raises(errors.CommandFailed):
            METHODS["txn"].decode_result(data, errors.CommandFailed)


def test_an_invalid_snapshot_causes_a_typed_error_and_no_change() -> None:
    replicas, machine = Replicas(0).steps(200), CoordinationMachine()
    data, start = replicas.machines[0].snapshot(), b"raftify coordination 1\n"
    lists = [start + len(part).to_bytes(4) + part for part in (*INVALID, b"\x90")]
    for invalid in [*lists, data[:-1], data[:-5], data + b"\0"]:
        with pytest.raises(errors.StorageCorrupted):
            machine.restore(invalid)
    with pytest.raises(errors.StorageError, match="install the release"):
        machine.restore(data.replace(b"1\n", b"2\n", 1))
    with pytest.raises(errors.ConfigError, match="check the data directory"):
        machine.restore(b"cos\nabort\n(tR.")  # a pickle
    assert machine.state == Coordination()
    for _ in range(300):
        with suppress(errors.StorageError, errors.ConfigError):
            machine.restore(damaged(data, replicas.random))


def test_an_entry_of_a_later_version_stops_the_member() -> None:
    machine = CoordinationMachine()
    machine.entry_is_from_leader = True
    with pytest.raises(errors.ConfigError, match="install the release"):
        machine.apply(request("expire"))


def test_a_defect_fails_only_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Coordination, "expire", lambda _: 1 / 0)
    with pytest.raises(errors.CommandFailed, match="ZeroDivisionError"):
        Replicas(0).run("expire")


@simulated_service(1)
async def test_a_write_with_an_invalid_response_has_an_unknown_outcome(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await members.roles()
    monkeypatch.setattr(CoordinationMachine, "apply", lambda _self, _data: b"another service")
    with pytest.raises(errors.OutcomeUnknown, match="the response to expire is invalid"):
        await members.call(node, Coordination.expire)


@simulated_service(1)
async def test_a_member_without_data_answers_no_stale_read(members: ServiceMembers) -> None:
    (node,) = await members.roles()
    local = members.callers[node].stale()
    with pytest.raises(errors.NoLeader):
        await node.call(lambda _: local.read(Coordination.current_revision))
    await members.start_service(node)
    assert await node.call(lambda _: local.read(Coordination.current_revision)) == 1


def test_commands_that_can_take_long_stay_off_the_event_loop() -> None:
    machine = CoordinationMachine()
    state, is_short = machine.state, machine.is_short_entry
    put, release = request("put", Put(b"a")), request("release", 1, "done", 0.0)
    state.grant(9, 1)
    assert all(map(is_short, (put, release, request("request_lock", "a", 9.0, 1, b""))))
    assert not any(map(is_short, (b"", request("expire"), request("put", Put(b"a", bytes(5000))))))
    assert is_short(release[:-1])  # it is rejected
    for number in range(5):
        state.put(Put(b"%d" % number, lease=1))
    assert (is_short(put), is_short(release)) == (True, False)

    machine.entry_recoveries = 1  # the next write deletes the history
    assert not is_short(put)
    machine.apply(put)
    state.set_limit("history_bytes", 1 << 20)
    assert not is_short(put)
    state.limits = Limits()

    for lease_id in range(2, 401):
        state.grant(9, lease_id)
    for lease_id in range(1, 201):
        assert is_short(put)
        state.revoke(lease_id)
    assert not is_short(release)  # the next end of a lease sorts all deadlines
