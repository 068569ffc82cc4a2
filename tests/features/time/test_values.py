"""The values without a node: `FakeClock`, the suite, and the promise that they never change."""

import pickle
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from raftify import AbstractStateMachine, ConfigError, DataclassStateMachine
from raftify.testing import FakeClock, StateMachineSuite
from raftify.testing.suites.state_machine import apply_all
from raftify.wire.tags import UNTAGGED, Stamp, read_stamp, tag_context, with_stamp
from tests.features.time.diaries import Diary
from tests.robustness.simulation import time_shops as shops


def test_the_random_values_never_change():
    """A stored log must give the same values with each release of raftify and of Python."""
    machine = Diary()
    random = machine.random
    items = list(range(6))
    with FakeClock(seed=1):
        random.shuffle(items)
        values = [
            items,
            random.sample(range(99), 2),
            random.sample("abcdef", 5),
            random.choices("abc", k=3),
            random.choices("abc", [1, 5, 2], k=3),
            random.choice("abcdef"),
            random.random(),
            random.randrange(10**20),
            random.randrange(5, 500, 7),
            random.randint(1, 6),
            random.uniform(1, 2),
            random.getrandbits(9),
            random.randbytes(3).hex(),
            str(machine.uuid4()),
        ]
        floats = [random.gauss(), random.expovariate(2), random.triangular()]
    assert values == [
        [3, 2, 5, 1, 0, 4],
        [80, 40],
        ["e", "f", "a", "c", "b"],
        ["a", "a", "b"],
        ["c", "c", "b"],
        "e",
        0.060727090459466004,
        48033197935209734369,
        390,
        2,
        1.3802065838062858,
        161,
        "f0fe85",
        "17bae421-8cd1-44db-b02f-5e31d69b32c2",
    ]
    assert floats == pytest.approx(
        [-2.1764868320150588, 0.5155699171593187, 0.1757522680523313], rel=1e-12
    )


def test_the_values_of_the_suite_never_change():
    """The recordings of users have them."""
    assert apply_all(Diary(), [b"", b""])[1].split()[:2] == [
        b"1893456016.0",
        b"08f067cd-a7f1-4caa-8ccf-598099a6d72f",
    ]


def test_the_stored_bytes_of_a_stamp_never_change():
    stamp = Stamp(time=0x0102, resets=3, seed=b"s" * 16)
    stored = b"\x02\x01" + bytes(6) + b"\x03" + bytes(3) + b"s" * 16
    tag = tag_context(b"c" * 12, 1, 1)
    assert with_stamp(UNTAGGED, stamp) == b"\x00\x02" + stored
    assert with_stamp(tag, stamp) == b"\x00\x03" + tag[2:] + stored
    for context in (UNTAGGED, tag):
        assert read_stamp(with_stamp(context, stamp)) == stamp
        assert read_stamp(with_stamp(context, stamp)[:-1]) is None
        assert read_stamp(context) is None
    assert read_stamp(b"\x00") is None


def test_a_unit_test_needs_a_fake_clock():
    shop = shops.Shop()
    with pytest.raises(ConfigError, match="FakeClock"):
        shop.apply(shops.Acquire())
    with FakeClock() as clock:
        assert shop.now == datetime(2030, 1, 1, tzinfo=UTC)
        token = shop.apply(shops.IssueToken())
        assert shop.apply(shops.IssueToken()) != token
        assert shop.apply(shops.Acquire())
        clock.advance(timedelta(seconds=shops.LEASE_SECONDS - 1))
        assert not shop.apply(shops.Acquire())
        clock.advance(2)
        assert shop.apply(shops.Acquire())
        assert not shop.apply(shops.Redeem(token))


def test_a_fake_clock_refuses_what_a_cluster_cannot_have():
    with pytest.raises(ConfigError):
        FakeClock(datetime.fromisoformat("2030-01-01"))
    with pytest.raises(ConfigError):
        FakeClock().advance(-1)


def test_a_program_keeps_its_own_names():
    @dataclass
    class Fields(DataclassStateMachine):
        now: int
        random: list[int]
        uuid4: str = ""

        def apply(self, data):
            self.now += 1

    class Attributes(AbstractStateMachine):
        def __init__(self):
            self.now = 5

        apply = snapshot = restore = None

    first = Fields(1, [2])
    first.apply(b"")
    second = Fields(0, [])
    second.restore(first.snapshot())
    assert second == Fields(2, [2])
    assert pickle.loads(pickle.dumps(vars(Attributes()))) == {"now": 5}


@pytest.mark.slow
class TestShop(StateMachineSuite):
    make = staticmethod(shops.Shop)

    def entries(self):
        return [shops.Acquire(), shops.Acquire(), shops.IssueToken(), shops.RunJob(1)]

    def queries(self):
        return [shops.IsFree()]
