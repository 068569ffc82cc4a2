"""Work in short steps, and the steps that turn the keys of a range into its result.

A read of 50,000 keys must not block the state machine's thread or the event loop. So its work is a
generator of the type `Steps`, which yields after a few hundred items. The etcd API runs the
generator with pauses. Commands and small reads run the same generator at once, with `finish`.

A `StoredKey` and a `KeyEvent` are immutable. So a read takes references to them at one revision,
and its steps can run while the store changes. See decision 45.

`range_result` undoes the events after the requested revision, sorts the keys, and applies the
request's filters for revisions and its limit. It raises ResultTooLarge if the result exceeds its
`ResultSize`. Example: the store is at revision 9, and a read wants revision 7. Revision 8 has
created "b", and revision 9 has deleted "c". The result omits "b", and takes "c" from the previous
value in the event of revision 9.

`txn_result` joins the results of a read-only transaction, and `sorted_names` sorts the keys of a
lease. `key_values.py` selects the keys and events for all these functions.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any, Final, TypeAlias, TypeVar

from raftify.coordination.store.operations import KeyEvent, OpResult, Range, StoredKey, in_range
from raftify.coordination.store.quota import ResultSize

T = TypeVar("T")
#: A generator that yields after each step, and returns a result.
Steps: TypeAlias = Generator[None, None, T]

#: The number of items in one step.
_STEP_ITEMS: Final = 256
#: The same for a sort by value. Values can be large, so their comparison can be much slower.
_STEP_VALUES: Final = 16


def finish(steps: Steps[T]) -> T:
    """Run all steps without a pause."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def finished(result: T) -> Steps[T]:
    """Return steps that do no work and have this result."""
    yield from ()
    return result


def batches(items: Iterable[T], count: int = _STEP_ITEMS) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := [*islice(remaining, count)]:
        yield batch


def _sort(
    items: Iterable[T],
    key: Any = None,
    count: int = _STEP_ITEMS,
    *,
    reverse: bool = False,
) -> Steps[Iterable[T]]:
    """Sort in steps, and return the items in the order of `sorted`.

    Each step sorts `count` items. These runs are merged while the caller iterates over the result,
    so the caller must iterate in steps, too.
    """
    runs = []
    for batch in batches(items, count):
        runs.append(sorted(batch, key=key, reverse=reverse))
        yield
    return runs[0] if len(runs) == 1 else heapq.merge(*runs, key=key, reverse=reverse)


def sorted_names(names: Iterable[bytes], size: ResultSize) -> Steps[tuple[bytes, ...]]:
    """Sort the names of keys in steps, and count them in `size`. Raises ResultTooLarge."""
    found = list[bytes]()
    for batch in batches((yield from _sort(names))):
        for name in batch:
            size.add(len(name))
        found += batch
        yield
    return tuple(found)


def range_result(
    request: Range,
    current: OpResult,
    kvs: Iterable[StoredKey],
    later: Sequence[KeyEvent],
    size: ResultSize,
) -> Steps[OpResult]:
    """Return the result of `request`. Raises ResultTooLarge.

    Args:
        current: the revision of the store, and the number of keys in the range at that revision.
        kvs: these keys, sorted by name. The caller can omit keys that the limit would remove.
        later: the events of all keys after the requested revision, oldest first.
        size: counts and limits the result.
    """
    revision = current.revision
    total = current.total
    # The keys that have changed since the requested revision, as they were then. None means that
    # the key did not exist. The loop goes backwards, so the oldest event of a key decides.
    old = dict[bytes, StoredKey | None]()
    for events in batches(reversed(later)) if later else ():
        for new, previous in events:
            if in_range(new.key, request.key, request.end):
                old[new.key] = previous
                total += (previous is not None) - (new.version > 0)
        yield
    if request.count_only:
        return OpResult(revision, total=total)
    if old:
        restored = yield from _sort(filter(None, old.values()))
        kvs = heapq.merge((kv for kv in kvs if kv.key not in old), restored)
    count = _STEP_VALUES if request.sort_by == "value" else _STEP_ITEMS
    if request.sort_by != "key" or request.descending:
        kvs = yield from _sort(kvs, attrgetter(request.sort_by), count, reverse=request.descending)
    min_mod, max_mod, min_create, max_create = bounds = request[-4:]
    has_bounds = any(bounds)
    found = list[StoredKey]()
    for number, kv in enumerate(kvs, 1):
        if not number % count:
            yield
        if has_bounds and not (
            min_mod <= kv.mod_revision <= (max_mod or revision)
            and min_create <= kv.create_revision <= (max_create or revision)
        ):
            continue
        if 0 < request.limit == len(found):
            return OpResult(revision, tuple(found), total, has_more=True)
        found.append(kept := kv._replace(value=b"") if request.keys_only else kv)
        size.add(len(kept.key) + len(kept.value))
    return OpResult(revision, tuple(found), total)


def txn_result(branch: OpResult, operations: Iterable[Steps[OpResult]]) -> Steps[OpResult]:
    """Return `branch` with the results of its operations."""
    results = []
    for steps in operations:
        results.append((yield from steps))
        yield
    return branch._replace(results=tuple(results))
