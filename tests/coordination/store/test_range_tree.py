"""The index of the watches."""

from bisect import bisect_left
from random import Random
from unittest.mock import patch

from raftify.coordination.store import range_tree
from raftify.coordination.store.operations import ALL, in_range
from raftify.coordination.store.range_tree import KeyRange, matches, with_range, without_range


def test_the_tree_finds_the_same_ranges_as_a_scan() -> None:
    random, tree, ranges = Random(0), None, set[KeyRange]()
    names = [b"", ALL, b"a", b"a\0", b"ab", b"b", b"\xff", b"\xff\xff"]
    for _ in range(500):
        changed = random.choice(names), random.choice(names)
        tree = (without_range if changed in ranges else with_range)(tree, changed)
        ranges ^= {changed}
        keys = sorted(random.choices(names, k=3))
        wanted = [(r, [key for key in keys if in_range(key, *r)]) for r in sorted(ranges)]
        assert [(r, keys[span]) for r, span in matches(tree, keys)] == [w for w in wanted if w[1]]


def test_a_search_skips_other_ranges_of_all_shapes() -> None:
    tree = None
    for n in range(500):
        for key, end in (b"job/", b""), (b"a", b"job"), (b"job/y", b"job0"), (b"k", ALL):
            tree = with_range(tree, (key + b"%03d" % n, end))
    with patch.object(range_tree, "bisect_left", wraps=bisect_left) as search:
        assert not [*matches(tree, [b"job/x"] * 100)]
    assert search.call_count < 200
