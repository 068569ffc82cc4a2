"""The behaviour of etcd that its clients depend on, through the leader and through a follower."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from uuid import uuid4

import grpc
import pytest
from grpc import StatusCode as Code

from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.store.operations import prefix_end
from tests.coordination.etcd.blocking_client import (
    WAIT,
    Etcd,
    Stream,
    fails,
    keys,
    later,
    op_delete,
    op_get,
    op_put,
)
from tests.support.network.etcd_stub import stub
from tests.support.ports import free_address

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Etcd]]:
    gateways, nodes = {free_address(): free_address() for _ in range(3)}, []
    with ExitStack() as stack:
        for address, gateway in gateways.items():
            command = [
                sys.executable, "-c", "from raftify.cli.main import main; main()", "serve",
                "--address", address, "--cluster", ",".join(gateways), "--gateway", gateway,
                "--data-dir", str(tmp_path_factory.mktemp("node")),
            ]  # fmt: skip
            nodes.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(nodes[-1].kill)
        for node in nodes:
            assert node.stdout
            assert b"serves the coordination service" in node.stdout.readline()
        yield [Etcd(stack.enter_context(grpc.insecure_channel(a)), g) for a, g in gateways.items()]


@pytest.fixture(params=[max, min], ids=["leader", "follower"])
def etcd(clients: list[Etcd], request: pytest.FixtureRequest) -> Any:
    def is_leader(client: Etcd) -> Any:
        client.get(b"catch up")
        status = client.call("Status", pb.StatusRequest())
        return status.leader == status.header.member_id

    return request.param(clients, key=is_leader)


@pytest.fixture
def p() -> bytes:
    """Return a prefix that no other test uses."""
    return uuid4().hex.encode()


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


# ---------------------------------------------------------------- keys and values


def test_the_revision_is_never_zero(etcd: Etcd, p: bytes) -> None:
    assert etcd.get(p).header.revision >= 1


def test_put_sets_the_revisions_of_a_key(etcd: Etcd, p: bytes) -> None:
    first = etcd.put(p, b"1").header.revision
    second = etcd.put(p, b"1").header.revision  # the same value counts as well
    assert second == first + 1
    pair = etcd.get(p).kvs[0]
    assert (pair.create_revision, pair.mod_revision, pair.version, pair.lease) == (
        first,
        second,
        2,
        0,
    )


def test_a_recreated_key_starts_at_version_1(etcd: Etcd, p: bytes) -> None:
    etcd.put(p)
    etcd.put(p)
    etcd.delete(p)
    revision = etcd.put(p).header.revision
    pair = etcd.get(p).kvs[0]
    assert (pair.create_revision, pair.mod_revision, pair.version) == (revision, revision, 1)


def test_headers_name_cluster_member_and_term(etcd: Etcd, p: bytes) -> None:
    for header in (
        etcd.put(p).header,
        etcd.get(p).header,
        etcd.txn().header,
        etcd.delete(p).header,
    ):
        assert header.cluster_id
        assert header.member_id
        assert header.raft_term
        assert header.revision


def test_put_returns_the_previous_pair_on_request(etcd: Etcd, p: bytes) -> None:
    assert not etcd.put(p, b"1", prev_kv=True).HasField("prev_kv")
    previous = etcd.put(p, b"2", prev_kv=True).prev_kv
    assert (previous.key, previous.value, previous.version) == (p, b"1", 1)


def test_put_can_ignore_value_or_lease(etcd: Etcd, p: bytes) -> None:
    with fails(Code.INVALID_ARGUMENT, "etcdserver: key not found"):
        etcd.put(p, ignore_value=True)
    lease_id = etcd.grant().ID
    etcd.put(p, b"1", lease=lease_id)
    etcd.put(p, b"2", ignore_lease=True)
    assert etcd.get(p).kvs[0].lease == lease_id
    etcd.put(p, ignore_value=True)
    assert (etcd.get(p).kvs[0].value, etcd.get(p).kvs[0].lease) == (b"2", 0)
    with fails(Code.INVALID_ARGUMENT, "etcdserver: value is provided"):
        etcd.put(p, b"3", ignore_value=True)
    with fails(Code.INVALID_ARGUMENT, "etcdserver: lease is provided"):
        etcd.put(p, b"3", ignore_lease=True, lease=lease_id)


def test_invalid_puts_are_rejected(etcd: Etcd, p: bytes) -> None:
    with fails(Code.INVALID_ARGUMENT, "etcdserver: key is not provided"):
        etcd.put(b"")
    before = etcd.put(p).header.revision
    with fails(Code.NOT_FOUND, "etcdserver: requested lease not found"):
        etcd.put(p, lease=12345)
    assert etcd.get(p).header.revision == before


def test_ranges_are_half_open(etcd: Etcd, p: bytes) -> None:
    for letter in b"abc":
        etcd.put(p + bytes([letter]))
    assert keys(etcd.get(p + b"a", p + b"c")) == [p + b"a", p + b"b"]
    assert keys(etcd.get(p, prefix_end(p))) == [p + b"a", p + b"b", p + b"c"]
    assert keys(etcd.get(p + b"b", b"\0"))[:2] == [p + b"b", p + b"c"]
    assert len(etcd.get(b"\0", b"\0", count_only=True).kvs) == 0
    assert etcd.get(b"\0", b"\0", count_only=True).count >= 3
    assert keys(etcd.get(p + b"c", p + b"a")) == []


def test_limit_count_and_more(etcd: Etcd, p: bytes) -> None:
    for letter in b"abc":
        etcd.put(p + bytes([letter]), b"value")
    response = etcd.get(p, prefix_end(p), limit=2, keys_only=True)
    assert (len(response.kvs), response.count, response.more) == (2, 3, True)
    assert response.kvs[0].value == b""
    assert not etcd.get(p, prefix_end(p), limit=3).more


def test_sorting_by_creation_and_its_bounds(etcd: Etcd, p: bytes) -> None:
    revisions = [etcd.put(p + bytes([letter])).header.revision for letter in b"cab"]
    by_creation: dict[str, Any] = {"sort_target": pb.RangeRequest.CREATE}
    assert keys(
        etcd.get(p, prefix_end(p), sort_order=pb.RangeRequest.ASCEND, limit=1, **by_creation)
    ) == [p + b"c"]
    assert keys(etcd.get(p, prefix_end(p), **by_creation)) == [p + b"c", p + b"a", p + b"b"]
    newest = etcd.get(
        p,
        prefix_end(p),
        sort_order=pb.RangeRequest.DESCEND,
        limit=1,
        max_create_revision=revisions[1],
        **by_creation,
    )
    assert keys(newest) == [p + b"a"]


def test_reads_of_old_revisions(etcd: Etcd, p: bytes) -> None:
    old = etcd.put(p, b"1").header.revision
    new = etcd.put(p, b"2").header.revision
    response = etcd.get(p, revision=old)
    assert (response.kvs[0].value, response.header.revision) == (b"1", new)
    assert etcd.get(p, revision=old - 1).count == 0
    with fails(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"):
        etcd.get(p, revision=new + 1)


def test_delete_counts_and_uses_one_revision(etcd: Etcd, p: bytes) -> None:
    etcd.put(p + b"a")
    etcd.put(p + b"b", b"2")
    before = etcd.get(p).header.revision
    response = etcd.delete(p, prefix_end(p), prev_kv=True)
    assert (
        response.deleted,
        [pair.value for pair in response.prev_kvs],
        response.header.revision,
    ) == (2, [b"", b"2"], before + 1)
    response = etcd.delete(p, prefix_end(p))
    assert (response.deleted, response.header.revision) == (0, before + 1), "nothing to delete"


# ---------------------------------------------------------------- transactions


def test_txn_chooses_a_branch(etcd: Etcd, p: bytes) -> None:
    absent = pb.Compare(key=p, target=pb.Compare.CREATE, create_revision=0)
    first = etcd.txn([absent], [op_put(p, b"1")], [op_get(p)])
    assert (first.succeeded, first.responses[0].WhichOneof("response")) == (True, "response_put")
    second = etcd.txn([absent], [op_put(p, b"2")], [op_get(p)])
    assert (second.succeeded, second.responses[0].response_range.kvs[0].value) == (False, b"1")
    assert second.header.revision == first.header.revision, "a txn that only reads"


def test_txn_writes_share_a_revision_and_are_seen_within(etcd: Etcd, p: bytes) -> None:
    before = etcd.put(p).header.revision
    response = etcd.txn(
        (), [op_put(p + b"a", b"1"), op_get(p + b"a"), op_put(p + b"b"), op_delete(p)]
    )
    assert (response.succeeded, response.header.revision) == (True, before + 1)
    pair = response.responses[1].response_range.kvs[0]
    assert (pair.value, pair.mod_revision) == (b"1", before + 1)
    assert {pair.mod_revision for pair in etcd.get(p, prefix_end(p)).kvs} == {before + 1}


def test_compare_targets_and_results(etcd: Etcd, p: bytes) -> None:
    lease_id = etcd.grant().ID
    etcd.put(p, b"b")
    revision = etcd.put(p, b"b", lease=lease_id).header.revision
    for holds, compare in [
        (True, pb.Compare(target=pb.Compare.VERSION, version=2)),
        (True, pb.Compare(target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=1)),
        (False, pb.Compare(target=pb.Compare.VERSION, result=pb.Compare.LESS, version=2)),
        (True, pb.Compare(target=pb.Compare.MOD, mod_revision=revision)),
        (
            True,
            pb.Compare(target=pb.Compare.MOD, result=pb.Compare.LESS, mod_revision=revision + 1),
        ),
        (
            True,
            pb.Compare(
                target=pb.Compare.CREATE, result=pb.Compare.NOT_EQUAL, create_revision=revision
            ),
        ),
        (True, pb.Compare(target=pb.Compare.VALUE, result=pb.Compare.GREATER, value=b"a")),
        (False, pb.Compare(target=pb.Compare.VALUE, value=b"c")),
        (True, pb.Compare(target=pb.Compare.LEASE, lease=lease_id)),
    ]:
        compare.key = p
        assert etcd.txn([compare]).succeeded == holds, str(compare)


def test_compare_with_a_missing_key(etcd: Etcd, p: bytes) -> None:
    for target in ({"version": 0}, {"create_revision": 0}, {"mod_revision": 0}, {"lease": 0}):
        number = {
            "version": pb.Compare.VERSION,
            "create_revision": pb.Compare.CREATE,
            "mod_revision": pb.Compare.MOD,
            "lease": pb.Compare.LEASE,
        }[next(iter(target))]
        assert etcd.txn([pb.Compare(key=p, target=number, **dict[str, Any](target))]).succeeded, (
            str(target)
        )
    for result in (
        pb.Compare.EQUAL,
        pb.Compare.NOT_EQUAL,
        pb.Compare.LESS,
    ):  # no value to compare with: never true
        assert not etcd.txn(
            [pb.Compare(key=p, target=pb.Compare.VALUE, result=result, value=b"x")]
        ).succeeded


def test_compare_with_a_range(etcd: Etcd, p: bytes) -> None:
    etcd.put(p + b"a", b"x")
    etcd.put(p + b"b", b"y")
    assert etcd.txn(
        [pb.Compare(key=p, range_end=prefix_end(p), target=pb.Compare.VERSION, version=1)]
    ).succeeded
    assert not etcd.txn(
        [pb.Compare(key=p, range_end=prefix_end(p), target=pb.Compare.VALUE, value=b"x")]
    ).succeeded


def test_nested_txn(etcd: Etcd, p: bytes) -> None:
    etcd.put(p, b"other")
    mine = pb.Compare(key=p, target=pb.Compare.VALUE, value=b"me")
    absent = pb.Compare(key=p, target=pb.Compare.CREATE, create_revision=0)
    inner = pb.RequestOp(request_txn=pb.TxnRequest(compare=[absent], success=[op_put(p, b"me")]))
    response = etcd.txn([mine], [op_put(p, b"me")], [inner])
    assert (response.succeeded, response.responses[0].response_txn.succeeded) == (False, False)
    etcd.delete(p)
    response = etcd.txn([mine], [op_put(p, b"me")], [inner])
    assert (response.succeeded, response.responses[0].response_txn.succeeded) == (False, True)
    assert etcd.get(p).kvs[0].value == b"me"


def test_invalid_txns_change_nothing(etcd: Etcd, p: bytes) -> None:
    before = etcd.put(p, b"1").header.revision
    with fails(Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"):
        etcd.txn((), [op_put(p, b"2"), op_put(p, b"3")])
    with fails(Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"):
        etcd.txn((), [op_put(p, b"2"), op_delete(p, prefix_end(p))])
    with fails(Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"):
        etcd.txn((), [op_put(p + b"%d" % i) for i in range(129)])
    with fails(Code.NOT_FOUND, "etcdserver: requested lease not found"):
        etcd.txn((), [op_put(p, b"2"), op_put(p + b"a", lease=12345)])
    with fails(Code.INVALID_ARGUMENT, "etcdserver: key not found"):
        etcd.txn((), [op_put(p, b"2"), op_put(p + b"absent", ignore_value=True)])
    assert (etcd.get(p).kvs[0].value, etcd.get(p).header.revision) == (b"1", before)


# ---------------------------------------------------------------- watches


def test_watch_reports_puts_and_deletes(etcd: Etcd, p: bytes) -> None:
    with etcd.watch(p, prefix_end(p)) as watch:
        assert watch.created.header.revision == etcd.get(p).header.revision
        first = etcd.put(p + b"a", b"1").header.revision
        etcd.put(p + b"a", b"2")
        etcd.delete(p + b"a")
        made, changed, gone = watch.events(3)
        assert (made.type, made.kv.value, made.kv.create_revision, made.kv.mod_revision) == (
            pb.Event.PUT,
            b"1",
            first,
            first,
        )
        assert (changed.kv.version, changed.HasField("prev_kv")) == (2, False)
        assert (gone.type, gone.kv) == (
            pb.Event.DELETE,
            pb.KeyValue(key=p + b"a", mod_revision=first + 2),
        )


def test_watch_starts_at_its_revision(etcd: Etcd, p: bytes) -> None:
    etcd.put(p, b"0")
    first = etcd.put(p, b"1").header.revision
    etcd.put(p, b"2")
    with etcd.watch(p, start_revision=first) as watch:
        assert [event.kv.value for event in watch.events(2)] == [b"1", b"2"]
        etcd.put(p, b"3")
        assert watch.events(1)[0].kv.value == b"3"
    with etcd.watch(p, start_revision=first + 4) as watch:  # two revisions ahead
        etcd.put(p, b"too early")
        etcd.put(p, b"now")
        assert watch.events(1)[0].kv.value == b"now"


def test_watch_options(etcd: Etcd, p: bytes) -> None:
    etcd.put(p, b"1")
    with (
        etcd.watch(p, prev_kv=True) as all_,
        etcd.watch(p, filters=[pb.WatchCreateRequest.NOPUT]) as deletes,
    ):
        etcd.put(p, b"2")
        etcd.delete(p)
        changed, gone = all_.events(2)
        assert (changed.prev_kv.value, gone.prev_kv.value) == (b"1", b"2")
        assert deletes.events(1)[0].type == pb.Event.DELETE


def test_watch_never_splits_a_revision(etcd: Etcd, p: bytes) -> None:
    with etcd.watch(p, prefix_end(p)) as watch:
        etcd.txn((), [op_put(p + b"%02d" % i) for i in range(50)])
        response = watch.take()
        assert (
            len(response.events),
            len({event.kv.mod_revision for event in response.events}),
        ) == (50, 1)


def test_watches_share_a_stream(etcd: Etcd, p: bytes) -> None:
    with etcd.watch() as watch:
        one, two = watch.create(p + b"a").watch_id, watch.create(p + b"b").watch_id
        assert one != two
        etcd.put(p + b"b")
        assert watch.take().watch_id == two
        watch.send(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=two)))
        response = watch.take()
        assert (response.watch_id, response.canceled, response.compact_revision) == (two, True, 0)
        etcd.put(p + b"b")
        etcd.put(p + b"a")
        assert watch.take().watch_id == one


def test_watch_progress_on_request(etcd: Etcd, p: bytes) -> None:
    with etcd.watch(p) as watch:
        revision = etcd.put(p + b"elsewhere").header.revision
        watch.send(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))
        response = watch.take()
        assert (response.watch_id, len(response.events), response.created, response.canceled) == (
            -1,
            0,
            False,
            False,
        )
        assert response.header.revision == revision


# ---------------------------------------------------------------- leases


def test_lease_grant(etcd: Etcd, p: bytes) -> None:
    response = etcd.grant(300)
    assert response.ID > 0
    assert response.TTL == 300
    lease_id = response.ID // 2 + 1
    assert lease_id == etcd.grant(300, lease_id).ID
    with fails(Code.FAILED_PRECONDITION, "etcdserver: lease already exists"):
        etcd.grant(300, lease_id)
    listed = {status.ID for status in etcd.call("LeaseLeases", pb.LeaseLeasesRequest()).leases}
    assert {response.ID, lease_id} <= listed
    with fails(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"):
        etcd.grant(9_000_000_001)


def test_lease_time_to_live(etcd: Etcd, p: bytes) -> None:
    lease_id = etcd.grant(300).ID
    etcd.put(p + b"a", lease=lease_id)
    etcd.put(p + b"b", lease=lease_id)
    response = etcd.call("LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True))
    assert (response.grantedTTL, sorted(response.keys)) == (300, [p + b"a", p + b"b"])
    assert 0 < response.TTL < 300
    response = etcd.call("LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=12345))
    assert (response.ID, response.TTL, response.grantedTTL) == (12345, -1, 0), "unknown lease"


def test_lease_revoke_deletes_its_keys_at_once(etcd: Etcd, p: bytes) -> None:
    lease_id = etcd.grant().ID
    etcd.put(p + b"a", lease=lease_id)
    etcd.put(p + b"b", lease=lease_id)
    etcd.put(p + b"moved", lease=lease_id)
    before = etcd.put(p + b"moved").header.revision  # without the lease now
    with etcd.watch(p, prefix_end(p)) as watch:
        assert etcd.revoke(lease_id).header.revision == before + 1
        assert [(event.type, event.kv.mod_revision) for event in watch.events(2)] == [
            (pb.Event.DELETE, before + 1)
        ] * 2
    assert keys(etcd.get(p, prefix_end(p))) == [p + b"moved"]
    with fails(Code.NOT_FOUND, "etcdserver: requested lease not found"):
        etcd.revoke(lease_id)


def test_lease_keep_alive(etcd: Etcd, p: bytes) -> None:
    one, two = etcd.grant(20).ID, etcd.grant(25).ID
    with Stream(stub(etcd.channel, "LeaseKeepAlive")) as stream:
        for lease_id, ttl in (
            (one, 20),
            (12345, 0),
            (two, 25),
        ):  # an unknown lease does not end the stream
            stream.send(pb.LeaseKeepAliveRequest(ID=lease_id))
            response = stream.take()
            assert (lease_id, ttl) == (response.ID, response.TTL)


def test_lease_expires_after_its_ttl(etcd: Etcd, p: bytes) -> None:
    granted = etcd.grant(2)
    assert granted.TTL >= 2
    etcd.put(p, lease=granted.ID)
    with etcd.watch(p) as watch, Stream(stub(etcd.channel, "LeaseKeepAlive")) as stream:
        stream.send(pb.LeaseKeepAliveRequest(ID=granted.ID))
        assert stream.take().TTL == granted.TTL
        assert watch.take().events[0].type == pb.Event.DELETE
    assert etcd.call("LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=granted.ID)).TTL == -1


# ---------------------------------------------------------------- locks and elections


def test_lock_is_a_key_of_its_lease(etcd: Etcd, p: bytes) -> None:
    lease_id = etcd.grant().ID
    response = etcd.take_lock(p, lease_id)
    assert response.key == p + b"/%x" % lease_id
    assert etcd.get(response.key).kvs[0].lease == lease_id
    assert etcd.take_lock(p, lease_id).key == response.key, "the same lease again"
    etcd.call("Unlock", pb.UnlockRequest(key=response.key))
    assert etcd.get(response.key).count == 0
    with fails(
        Code.NOT_FOUND, "etcdserver: requested lease not found"
    ):  # etcd's code is UNKNOWN here
        etcd.take_lock(p, 12345)


def test_lock_passes_in_order(etcd: Etcd, p: bytes) -> None:
    one, two, three = etcd.grant().ID, etcd.grant().ID, etcd.grant().ID
    held = etcd.take_lock(p, one)
    with etcd.watch(p, prefix_end(p)) as watch:
        waits = later(etcd.take_lock, p, two)
        watch.events(1)
        waits_longer = later(etcd.take_lock, p, three)
        watch.events(1)
    assert waits.empty()
    assert waits_longer.empty()
    etcd.call("Unlock", pb.UnlockRequest(key=held.key))
    assert waits.get(timeout=WAIT).key == p + b"/%x" % two
    assert waits_longer.empty()
    etcd.revoke(two)  # ends the lock with its lease
    assert waits_longer.get(timeout=WAIT).key == p + b"/%x" % three


def test_a_cancelled_lock_call_removes_its_key(etcd: Etcd, p: bytes) -> None:
    one, two, three = etcd.grant().ID, etcd.grant().ID, etcd.grant().ID
    held = etcd.take_lock(p, one)
    with etcd.watch(p, prefix_end(p)) as watch:
        waiting = stub(etcd.channel, "Lock").future(pb.LockRequest(name=p, lease=two))
        watch.events(1)
        waiting.cancel()
        watch.events(1)
    assert keys(etcd.get(p, prefix_end(p))) == [held.key]
    etcd.call("Unlock", pb.UnlockRequest(key=held.key))
    assert etcd.take_lock(p, three).key == p + b"/%x" % three


def test_calls_of_the_go_mutex(etcd: Etcd, p: bytes) -> None:
    """The calls of concurrency.Mutex, which does not use the lock service."""

    def acquire(lease_id: int) -> tuple[bytes, int, pb.KeyValue]:
        key = p + b"/%x" % lease_id
        owner = op_get(
            p + b"/",
            p + b"0",
            sort_order=pb.RangeRequest.ASCEND,
            sort_target=pb.RangeRequest.CREATE,
            limit=1,
        )
        absent = pb.Compare(key=key, target=pb.Compare.CREATE, create_revision=0)
        response = etcd.txn([absent], [op_put(key, lease=lease_id), owner], [op_get(key), owner])
        return key, response.header.revision, response.responses[1].response_range.kvs[0]

    key, revision, owner = acquire(etcd.grant().ID)
    assert (owner.key, owner.create_revision) == (key, revision)
    waiter, later_revision, owner = acquire(etcd.grant().ID)
    assert owner.key == key
    newest: dict[str, Any] = {
        "sort_order": pb.RangeRequest.DESCEND,
        "sort_target": pb.RangeRequest.CREATE,
        "limit": 1,
        "max_create_revision": later_revision - 1,
    }
    before = etcd.get(p + b"/", p + b"0", **newest)
    assert keys(before) == [key]
    etcd.delete(key)  # between the read and the watch: must be seen all the same
    with etcd.watch(key, start_revision=before.header.revision) as watch:
        assert watch.events(1)[0].type == pb.Event.DELETE
    assert keys(etcd.get(p + b"/", p + b"0", **newest)) == []
    assert etcd.get(waiter).count == 1


def test_election_from_campaign_to_resignation(etcd: Etcd, p: bytes) -> None:
    with fails(Code.UNKNOWN, "election: no leader"):
        etcd.call("Leader", pb.LeaderRequest(name=p))
    one, two = etcd.grant().ID, etcd.grant().ID
    observe = etcd.call("Observe", pb.LeaderRequest(name=p))
    leader = etcd.call("Campaign", pb.CampaignRequest(name=p, lease=one, value=b"1")).leader
    assert (leader.name, leader.key, leader.lease, leader.rev) == (
        p,
        p + b"/%x" % one,
        one,
        etcd.get(leader.key).kvs[0].create_revision,
    )
    waits = later(lambda: etcd.call("Campaign", pb.CampaignRequest(name=p, lease=two, value=b"2")))
    assert next(observe).kv.value == b"1"
    etcd.call("Proclaim", pb.ProclaimRequest(leader=leader, value=b"1b"))
    assert next(observe).kv.value == b"1b"
    assert etcd.call("Leader", pb.LeaderRequest(name=p)).kv.value == b"1b"
    assert waits.empty()
    etcd.call("Resign", pb.ResignRequest(leader=leader))
    assert waits.get(timeout=WAIT).leader.lease == two
    assert next(observe).kv.value == b"2"
    observe.cancel()
    with fails(Code.UNKNOWN, "election: not leader"):
        etcd.call("Proclaim", pb.ProclaimRequest(leader=leader, value=b"late"))


# ---------------------------------------------------------------- the cluster


def test_members_and_status(etcd: Etcd, p: bytes) -> None:
    listed = etcd.call("MemberList", pb.MemberListRequest())
    member = next(member for member in listed.members if listed.header.member_id == member.ID)
    assert member.name
    assert all("://" in url for url in member.clientURLs)
    assert member.clientURLs
    status = etcd.call("Status", pb.StatusRequest())
    assert [int(part) for part in status.version.split(".")] >= [3, 4, 0]
    assert status.leader in {member.ID for member in listed.members}
    assert status.raftTerm == status.header.raft_term
    assert status.raftIndex >= status.raftAppliedIndex > 0
    assert status.dbSize > 0


def test_an_unknown_method_is_unimplemented(etcd: Etcd, p: bytes) -> None:
    with fails(Code.UNIMPLEMENTED, "raftify does not support '/etcdserverpb.KV/Nothing'"):
        etcd.channel.unary_unary("/etcdserverpb.KV/Nothing")(b"")


# ---------------------------------------------------------------- the JSON gateway


def test_gateway_version(etcd: Etcd, p: bytes) -> None:
    with etcd.http_call("/version", {}, "GET") as response:  # Patroni sends a body with this GET
        answer = json.loads(response.read())
    for name in ("etcdserver", "etcdcluster"):
        assert [int(part) for part in answer[name].split(".")] >= [3, 4]


def test_gateway_numbers_and_bytes(etcd: Etcd, p: bytes) -> None:
    status, granted = etcd.post("/lease/grant", {"TTL": 20})
    assert (status, granted["TTL"], type(granted["ID"])) == (200, "20", str)
    status, answer = etcd.post(
        "/kv/put", {"key": b64(p), "value": b64(b"1"), "lease": granted["ID"]}
    )
    revision = answer["header"]["revision"]
    assert (status, type(revision), type(answer["header"]["cluster_id"])) == (200, str, str)
    status, answer = etcd.post(
        "/kv/range",
        {"key": b64(p), "range_end": b64(prefix_end(p)), "serializable": True, "limit": "5"},
    )
    pair = {
        "key": b64(p),
        "create_revision": revision,
        "mod_revision": revision,
        "version": "1",
        "value": b64(b"1"),
        "lease": granted["ID"],
    }
    assert (answer["kvs"], answer["count"], "more" in answer) == ([pair], "1", False)
    status, answer = etcd.post("/lease/keepalive", {"ID": granted["ID"]})
    assert (status, answer["result"]["TTL"]) == (200, "20")
    status, answer = etcd.post("/lease/keepalive", {"ID": "12345"})
    assert (status, "TTL" in answer["result"]) == (200, False), "unknown lease"


def test_gateway_transactions(etcd: Etcd, p: bytes) -> None:
    write = {"request_put": {"key": b64(p), "value": b64(b"me")}}
    absent = {"target": "CREATE", "create_revision": "0", "key": b64(p)}
    status, answer = etcd.post("/kv/txn", {"compare": [absent], "success": [write]})
    assert (status, answer["succeeded"]) == (200, True)
    status, answer = etcd.post("/kv/txn", {"compare": [absent], "success": [write]})
    assert (status, answer.get("succeeded", False), answer.get("responses", [])) == (200, False, [])
    other = {"target": "VALUE", "value": b64(b"other"), "key": b64(p)}
    etcd.delete(p)
    inner = {"request_txn": {"compare": [absent], "success": [write]}}
    status, answer = etcd.post(
        "/kv/txn", {"compare": [other], "success": [write], "failure": [inner]}
    )
    assert (
        answer.get("succeeded", False),
        answer["responses"][0]["response_txn"]["succeeded"],
    ) == (False, True)


def test_gateway_errors(etcd: Etcd, p: bytes) -> None:
    status, answer = etcd.post("/kv/put", {"key": b64(p), "lease": "12345"})
    assert (status, answer["code"], answer["message"]) == (
        404,
        5,
        "etcdserver: requested lease not found",
    )
    status, answer = etcd.post("/kv/put", {"value": b64(p)})
    assert (status, answer["code"], answer["message"]) == (
        400,
        3,
        "etcdserver: key is not provided",
    )
    status, answer = etcd.post("/auth/authenticate", {"name": "a", "password": "b"})
    assert (answer["code"], answer["message"]) == (9, "etcdserver: authentication is not enabled")


def test_gateway_watch(etcd: Etcd, p: bytes) -> None:
    revision = etcd.put(p, b"1").header.revision
    request = {
        "create_request": {
            "key": b64(p),
            "range_end": b64(prefix_end(p)),
            "start_revision": str(revision),
            "filters": [],
        }
    }
    with etcd.http_call("/v3/watch", request) as response:
        assert response.status == 200
        assert json.loads(response.readline())["result"]["created"]
        event = json.loads(response.readline())["result"]["events"][0]
        assert (event.get("type", "PUT"), event["kv"]["value"]) == ("PUT", b64(b"1"))
        etcd.delete(p)
        event = json.loads(response.readline())["result"]["events"][0]
        assert (event["type"], event["kv"]) == (
            "DELETE",
            {"key": b64(p), "mod_revision": str(revision + 1)},
        )


def test_gateway_members(etcd: Etcd, p: bytes) -> None:
    status, answer = etcd.post("/cluster/member/list", {})
    assert (status, type(answer["members"][0]["ID"])) == (200, str)
    assert all(
        url.startswith("http") for member in answer["members"] for url in member["clientURLs"]
    )


# ---------------------------------------------------------------- compaction


def test_compaction(etcd: Etcd, p: bytes) -> None:
    old = etcd.put(p, b"1").header.revision
    new = etcd.put(p, b"2").header.revision
    compacted = "etcdserver: mvcc: required revision has been compacted"
    with fails(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"):
        etcd.call("Compact", pb.CompactionRequest(revision=new + 1))
    etcd.call("Compact", pb.CompactionRequest(revision=new, physical=True))
    with fails(Code.OUT_OF_RANGE, compacted):
        etcd.call("Compact", pb.CompactionRequest(revision=new))
    with fails(Code.OUT_OF_RANGE, compacted):
        etcd.get(p, revision=old)
    assert (etcd.get(p).kvs[0].value, etcd.get(p, revision=new).kvs[0].value) == (b"2", b"2")
    with etcd.watch(p, start_revision=old) as watch:
        response = watch.take()
        assert (response.canceled, response.compact_revision, len(response.events)) == (
            True,
            new,
            0,
        )
    with etcd.watch(p, start_revision=new) as watch:
        assert watch.events(1)[0].kv.value == b"2"
