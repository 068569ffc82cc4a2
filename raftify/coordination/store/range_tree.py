"""An immutable interval tree: finds the ranges of keys that contain one of some keys.

It is a treap. The priority of a range is its hash, which clients cannot predict. Results do not
depend on it. An empty tree is None.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

from raftify.coordination.store.operations import ALL

#: `key` and `end`, as in `operations`.
KeyRange = tuple[bytes, bytes]


class RangeTree(NamedTuple):
    """No range in the tree has a key from `stop` on. None means no such bound."""

    range: KeyRange
    own_stop: bytes | None
    stop: bytes | None
    left: RangeTree | None = None
    right: RangeTree | None = None


def with_range(tree: RangeTree | None, added: KeyRange) -> RangeTree | None:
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
        first = bisect_left(keys, tree.range[0], first)
        stop = len(keys) if tree.own_stop is None else bisect_left(keys, tree.own_stop, first)
        if first < stop:
            yield tree.range, slice(first, stop)
        tree = tree.right


def _with_children(root: RangeTree, left: RangeTree | None, right: RangeTree | None) -> RangeTree:
    stop = root.own_stop
    for child in (left, right):
        if child and stop is not None:
            stop = None if child.stop is None else max(stop, child.stop)
    return RangeTree(root.range, root.own_stop, stop, left, right)


def _split(tree: RangeTree | None, at: KeyRange) -> tuple[RangeTree | None, RangeTree | None]:
    """Return the ranges before `at`, and those after it."""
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
    if left is None or right is None:
        return left or right
    if hash(left.range) > hash(right.range):
        return _with_children(left, left.left, _join(left.right, right))
    return _with_children(right, _join(left, right.left), right.right)
