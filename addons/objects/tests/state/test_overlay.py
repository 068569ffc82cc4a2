"""Overlay behaves like a dict with the same changes."""

from __future__ import annotations

from itertools import islice, product
from random import Random

import pytest

from addons.objects.tests.support.stores import Records
from raftify_objects.store.overlay import Overlay
from raftify_objects.store.records import Changes

#: With neighbours that have no key between them.
KEYS = sorted(bytes(key) for size in (1, 2, 3) for key in product(b"\0a\xff", repeat=size))


@pytest.mark.slow
@pytest.mark.parametrize("levels", [1, 2])
def test_random_changes_and_scans(levels: int) -> None:
    for seed in range(100):
        random = Random(seed)
        model = Records(dict.fromkeys(random.sample(KEYS, random.randrange(len(KEYS))), b"old"))
        overlay = Overlay(Records(model.data))
        for step in range(60):
            if levels == 2 and step == 30:
                overlay = Overlay(overlay)
            records = {k: random.choice([None, b"%d" % step]) for k in random.sample(KEYS, 2)}
            first = random.randrange(len(KEYS) - 4)
            ranges = [(KEYS[first], KEYS[first + random.randrange(5)])] * (random.random() < 0.2)
            for reader in (model, overlay):
                reader.update(Changes(records, ranges))
            if random.random() < 0.6:
                low, high = sorted(random.choices([b"", *KEYS, b"\xff" * 4], k=2))
                reverse, limit = random.random() < 0.5, random.choice([1, 3, None])
                scans = [r.scan(low, high, reverse=reverse) for r in (overlay, model)]
                assert [*islice(scans[0], limit)] == [*islice(scans[1], limit)], seed
            assert [*map(overlay.get, KEYS)] == [*map(model.get, KEYS)], seed


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_passes_separate_deleted_ranges_only_once(reverse: bool) -> None:
    below = Records({b"%04d" % number: b"" for number in range(1002)})
    overlay = Overlay(below)
    overlay.update(Changes(ranges=[(b"%04d" % n, b"%04d!" % n) for n in range(1, 1001)]))
    for _ in range(2):
        below.steps = 0
        assert len([*overlay.scan(b"0", b"9", reverse=reverse)]) == 2
    assert below.steps == 4
