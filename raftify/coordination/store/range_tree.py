"""An immutable interval tree, which finds the ranges that contain any of the given keys.

A member can have thousands of watches, each for a range of keys. Comparing each written key with
each range would make all writes slow. So the ranges are in a binary search tree, sorted by their
first key. Each node also has the highest end of all ranges in its subtree. Example: a write of the
key "m" skips a subtree whose ranges all end at or before "k". It also skips the right subtree of a
node whose range begins at "p".

The tree is a treap: a parent has a higher priority than its children, and random priorities keep
the tree balanced. The priority of a range is Python's `hash` of it, which clients cannot predict.
The hash differs between processes, but changes only the shape of the tree, not the results.

A change returns a new tree. So a search can pause and continue while watches are added or removed.
An empty tree is None. The tree has each range once, and knows no watches: `watches.py` keeps the
watches of each range. `matches` takes sorted keys, and yields each matching range with the
positions of its keys.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

from raftify.coordination.store.operations import ALL

#: `key` and `end`, as in `operations`.
KeyRange = tuple[bytes, bytes]


class RangeTree(NamedTuple):
    """A node with its subtrees.

    Attributes:
        own_stop: the first key after `range`, or None if the range has no upper bound.
        stop: the highest `own_stop` of this node and its subtrees, or None if any of them is None.
    """

    range: KeyRange
    own_stop: bytes | None
    stop: bytes | None
    left: RangeTree | None = None
    right: RangeTree | None = None


def with_range(tree: RangeTree | None, added: KeyRange) -> RangeTree | None:
    """Return a tree that also has the range `added`. Each range occurs only once."""
    key, end = added
    stop = None if end == ALL else end or key + b"\0"
    left, right = _split(tree, added)
    return _join(_join(left, RangeTree(added, stop, stop)), right)


def without_range(tree: RangeTree | None, removed: KeyRange) -> RangeTree | None:
    return _join(*_split(tree, removed))


def matches(
    tree: RangeTree | None, keys: list[bytes], first: int = 0
) -> Iterator[tuple[KeyRange, slice]]:
    """Yield each range that contains some of the sorted `keys[first:]`, with their positions."""
    while tree and first < len(keys) and (tree.stop is None or keys[first] < tree.stop):
        yield from matches(tree.left, keys, first)
        # This range and all ranges to its right begin after the keys that are skipped here.
        first = bisect_left(keys, tree.range[0], first)
        stop = len(keys) if tree.own_stop is None else bisect_left(keys, tree.own_stop, first)
        if first < stop:
            yield tree.range, slice(first, stop)
        tree = tree.right


def _with_children(root: RangeTree, left: RangeTree | None, right: RangeTree | None) -> RangeTree:
    """Return a copy of `root` with these subtrees, and with the `stop` that follows from them."""
    stop = root.own_stop
    for child in (left, right):
        if child and stop is not None:
            stop = None if child.stop is None else max(stop, child.stop)
    return RangeTree(root.range, root.own_stop, stop, left, right)


def _split(tree: RangeTree | None, at: KeyRange) -> tuple[RangeTree | None, RangeTree | None]:
    """Return a tree of the ranges before `at`, and a tree of those after it. Neither has `at`."""
    if tree is None:
        return None, None
    if at == tree.range:
        return tree.left, tree.right
    if at < tree.range:
        left, right = _split(tree.left, at)
        return left, _with_children(tree, right, tree.right)
    left, right = _split(tree.right, at)
    return _with_children(tree, tree.left, left), right


def _join(left: RangeTree | None, right: RangeTree | None) -> RangeTree | None:
    """Merge two trees. All ranges of `left` must sort before those of `right`."""
    if left is None or right is None:
        return left or right
    if hash(left.range) > hash(right.range):
        return _with_children(left, left.left, _join(left.right, right))
    return _with_children(right, _join(left, right.left), right.right)
