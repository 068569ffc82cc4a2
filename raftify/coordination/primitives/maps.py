"""Map: typed values in the keys below a prefix.

The entry "a" of the map "settings" is the key `maps/settings/a` of the store, with its value as
JSON. `Map` reads, writes and deletes such entries, and an entry can have a TTL. Reads are
linearizable.

The *version* of an entry is the revision of its last write. A version is never used again for this
key, even after a deletion, so a write with `if_version` detects each change. `update` builds on
this: it reads version 7, computes the new value in the client, and writes it if the version is
still 7. Otherwise it sleeps and tries again, until `wait` has passed.

`snapshot` reads a large map in pages, all at the revision of the first page. It also returns this
revision. With it as `after`, `watch` yields all later changes, or raises ChangesLost if the store
no longer has them. Without `after`, a watch begins at the revision that its call has read.

A bad value would make each reader fail. So `JsonCodec` checks before a write that the value has the
declared type, that a reader gets the same data back, and that its JSON has at most 1.5 MB. Queues
use the same class. A stored value of another type raises ConfigError in the reader. A reader can
have a type with fewer fields, for example during a release. But `update` raises ConfigError then,
because it would write the value back without the other fields.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from datetime import date
from functools import partial
from typing import Any, Final, Generic, Literal, TypeVar, overload

import msgspec

from raftify.concurrency.backoff import Backoff
from raftify.concurrency.leases.waits import MIN_TTL, WaitLimit, check_seconds
from raftify.concurrency.watch import ClusterWatch
from raftify.coordination.primitives.connection import Connection, call
from raftify.coordination.store.operations import Range, RevisionCompacted, StoredKey, prefix_end
from raftify.coordination.store.state import Coordination
from raftify.errors import ChangesLost, ConfigError, ProposalTooLarge, VersionConflict
from raftify.errors.arguments import check_int, check_plain_function, text

V = TypeVar("V")
D = TypeVar("D")

#: Maximum seconds between two attempts of `update`.
_MAX_UPDATE_DELAY: Final = 2.0
#: The limit for a value as JSON. The store accepts 1.5 MiB, which must also contain the key.
_MAX_VALUE_BYTES: Final = 1_500_000


@dataclass(frozen=True)
class Item(Generic[V]):
    """An entry of a `Map`.

    `version` grows with each write of the key, but not in steps of 1. It also keeps growing after
    the key was deleted and set again.
    """

    key: str
    value: V
    version: int


@dataclass(frozen=True)
class Event(Generic[V]):
    """A change of a `Map`. After a deletion or the end of a TTL, `value` is None."""

    key: str
    value: V | None
    version: int
    is_deleted: bool = False


def _check_date(kind: type) -> dict[str, Any]:
    """Accept a subclass of `date`, such as that of freezegun. msgspec knows only exact classes."""
    if not issubclass(kind, date):
        raise TypeError(f"{kind.__name__} is not a type for JSON")
    return {"type": "string"}


def _encode_date(value: Any) -> object:
    _check_date(type(value))
    return value.isoformat()


def _decode_date(kind: Any, text: str) -> object:
    return kind.fromisoformat(text)


def _unordered(plain: object) -> object:
    """Return parsed JSON with all dicts and lists sorted, for a comparison that ignores order."""
    if isinstance(plain, dict):
        return {key: _unordered(plain[key]) for key in sorted(plain)}
    return sorted(map(_unordered, plain), key=repr) if isinstance(plain, list) else plain


def _check_unchanged(data: bytes, decoded: object) -> None:
    """Raise ValueError unless `decoded`, which was read from `data`, has the same JSON content.

    The content can differ because the decoder omits unknown fields, and runs `__post_init__` again.
    The order is ignored, because a set is written as a list in any order.
    """
    if (again := msgspec.json.encode(decoded, enc_hook=_encode_date)) != data:
        written, read = (_unordered(json.loads(each, parse_int=float)) for each in (data, again))
        if written != read:
            raise ValueError("a reader would get other fields or values")


def _check_types(value: Any, read: Any) -> None:
    """Raise TypeError if a part of `value` returns as plain JSON data in `read`.

    This happens where the declared type is `Any`: a `datetime` would return as a `str`. A tuple can
    return as a list, as with the module `json`.
    """
    if read == value:
        return
    pairs: Iterable[tuple[object, object]] = ()
    if isinstance(value, dict) and isinstance(read, dict):
        pairs = zip(value.items(), read.items(), strict=True)
    elif isinstance(value, list | tuple) and isinstance(read, list | tuple):
        pairs = zip(value, read, strict=True)
    elif type(read) is type(value):
        names = getattr(read, "__struct_fields__", ())
        names = [field.name for field in fields(read)] if is_dataclass(read) else names
        pairs = ((getattr(value, name), getattr(read, name)) for name in names)
    elif isinstance(read, dict | list | str | int | float):
        raise TypeError(
            f"a value of the type {type(value).__name__} would return as {type(read).__name__}, so "
            "declare its type, or convert it"
        )
    for pair in pairs:
        _check_types(*pair)


def _count_paths(data: bytes) -> Counter[str]:
    """Count the fields and list items in JSON by their paths, such as `lines[].price`.

    A path has no positions, because a set is written as a list in any order.
    """
    counts = Counter[str]()
    pending = [("", json.loads(data, parse_int=float))]
    while pending:
        path, value = pending.pop()
        counts[path] += 1
        if isinstance(value, dict):
            pending += [(f"{path}.{name}", each) for name, each in value.items()]
        elif isinstance(value, list):
            pending += [(f"{path}[]", each) for each in value]
    return counts


class JsonCodec(Generic[V]):
    """Converts between JSON and values of the type `kind`."""

    def __init__(self, kind: type[V]) -> None:
        try:
            # The decoder accepts any class. Creating a schema fails for a type that JSON cannot
            # hold.
            msgspec.json.schema(kind, schema_hook=_check_date)
            self._decoder = msgspec.json.Decoder(kind, dec_hook=_decode_date)
        except (TypeError, NameError, SyntaxError, ValueError):  # msgspec 0.19 compiles a str
            raise ConfigError(
                f"{kind!r:.60} is not a type for JSON: use str, int, list[str], a dataclass, ..."
            ) from None

    def encode(self, value: V) -> bytes:
        """Return `value` as JSON.

        Raises:
            ConfigError: the value does not have the declared type, or a reader would get other
                data.
            ProposalTooLarge: the JSON exceeds `_MAX_VALUE_BYTES`.
        """
        decoder = self._decoder
        to_plain = partial(msgspec.to_builtins, value, str_keys=True, enc_hook=_encode_date)
        try:
            data = msgspec.json.encode(value, enc_hook=_encode_date)
            # Unequal objects can still have the same data, such as a tuple that is read as a list.
            if (decoded := decoder.decode(data)) != value:
                _check_unchanged(data, decoded)
                _check_types(value, decoded)
            # The decoder cannot notice two errors. JSON has bytes as a base64 string, which a `str`
            # accepts. It has infinity and NaN as null, which an optional type accepts.
            plain = to_plain(builtin_types=(bytes, bytearray))
            msgspec.convert(plain, decoder.type, str_keys=True, dec_hook=decoder.dec_hook)
            if b"null" in data:
                json.dumps(to_plain(), allow_nan=False)
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise ConfigError(f"the value does not have the declared type: {error}") from None
        if len(data) > _MAX_VALUE_BYTES:
            raise ProposalTooLarge(
                f"the value has {len(data)} bytes as JSON, and the limit is {_MAX_VALUE_BYTES}: "
                "store it elsewhere, and pass its id"
            )
        return data

    def check_complete(self, value: V, data: bytes, key: bytes) -> None:
        """Raise ConfigError if `value`, which was decoded from `data`, lacks a field of it."""
        again = msgspec.json.encode(value, enc_hook=_encode_date)
        if again != data and (unknown := _count_paths(data) - _count_paths(again)):
            raise ConfigError(
                f"the value in {key.decode(errors='replace')!r} has `{min(unknown).lstrip('.')}`, "
                "which the declared type lacks, so `update` would delete it: add the field to the "
                "type, or remove it from the value with `set`"
            )

    def decode(self, data: bytes, key: bytes) -> V:
        """Return the value in `data`, or raise ConfigError. `key` is for the error message."""
        try:
            return self._decoder.decode(data)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise ConfigError(
                f"the value in {key.decode(errors='replace')!r} is not JSON of the declared type, "
                f"so use the type of its writer, or correct the value: {error}"
            ) from None


class Map(Generic[V]):
    """Shared values with string keys; see `Cluster.map`. Reads are linearizable."""

    def __init__(self, connection: Connection, prefix: bytes, codec: JsonCodec[V]) -> None:
        self._connection = connection
        self._prefix = prefix
        self._codec = codec

    def _key(self, key: str, argument: str = "key") -> bytes:
        return self._prefix + text(argument, key).encode()

    def _name(self, kv: StoredKey) -> str:
        return kv.key.removeprefix(self._prefix).decode(errors="replace")

    def _item(self, kv: StoredKey) -> Item[V]:
        return Item(self._name(kv), self._codec.decode(kv.value, kv.key), kv.mod_revision)

    async def _write(
        self, key: str, data: bytes | None, ttl: float | Literal["keep"], if_version: int | None
    ) -> int:
        """Run `Coordination.write_item`. Return the new version, or 0 if no key was deleted.

        Raises:
            VersionConflict: the key does not have `if_version`.
        """
        if if_version is not None:
            check_int("if_version", if_version)
        caller = self._connection.caller
        version = await call(caller, Coordination.write_item, self._key(key), data, ttl, if_version)
        if version is None:
            problem = f"does not have version {if_version}" if if_version else "already exists"
            raise VersionConflict(f"the key {key!r} {problem}: read it again, or use `update`")
        return version

    async def _read(self, key: str) -> StoredKey | None:
        found = await self._connection.caller.read(Coordination.range, Range(self._key(key)))
        return found.kvs[0] if found.kvs else None

    @overload
    async def get(self, key: str, /) -> V | None: ...
    @overload
    async def get(self, key: str, default: D, /) -> V | D: ...
    async def get(self, key: str, default: object = None, /) -> object:
        """Return the value of `key`, or `default` if it does not exist.

        Raises:
            RaftifyError: see `Cluster`.
        """
        item = await self.item(key)
        return item.value if item else default

    async def item(self, key: str, /) -> Item[V] | None:
        """Return the value of `key` with its version, or None if it does not exist.

        Raises:
            RaftifyError: see `Cluster`.
        """
        kv = await self._read(key)
        return self._item(kv) if kv else None

    async def set(
        self, key: str, value: V, /, *, ttl: float | None = None, if_version: int | None = None
    ) -> int:
        """Store a value of at most 1.5 MB, and return its version.

        The limit lets the key and the value fit into a request of the etcd API.

        Args:
            ttl: seconds until the key is deleted. None also removes an earlier TTL.
            if_version: the version that the key must have; 0 if it must not exist.

        Raises:
            VersionConflict: the key has another version.
            RaftifyError: see `Cluster`.
        """
        seconds = 0 if ttl is None else check_seconds("ttl", ttl, MIN_TTL)
        return await self._write(key, self._codec.encode(value), seconds, if_version)

    async def update(
        self, key: str, change: Callable[[V | None], V], /, *, wait: float | None = 60.0
    ) -> V:
        """Replace a value atomically by `change(value)`, and return the result. A TTL continues.

        `change` receives None if the key does not exist. It is called again if another client has
        written the key meanwhile, so it must have no side effects.

        Args:
            wait: maximum seconds to retry, with growing delays; 0 for one try, None for no limit.

        Raises:
            WaitTimeout: each attempt within `wait` had a conflict. Nothing was written.
            ConfigError: the stored value has a field that the type of this map lacks.
            Exception: the exception that `change` has raised. Nothing was written.
            RaftifyError: see `Cluster`.
        """
        check_plain_function(change)
        replace = await self._begin_update(key, wait)
        while True:
            old = await self._item_to_update(key)
            if await replace(old, value := change(old.value if old else None)):
                return value

    async def _item_to_update(self, key: str) -> Item[V] | None:
        """Like `item`, but raise ConfigError unless the value can be written back completely."""
        if (kv := await self._read(key)) is None:
            return None
        item = self._item(kv)
        self._codec.check_complete(item.value, kv.value, kv.key)
        return item

    async def _begin_update(
        self, key: str, wait: float | None
    ) -> Callable[[Item[V] | None, V], Awaitable[bool]]:
        """Return the function that writes one attempt of `update`, which the blocking form shares.

        The function takes the item that was read and the new value. It returns True if it has
        written the value. After a conflict, it sleeps and returns False, or raises WaitTimeout.
        """
        wait = None if wait is None else check_seconds("wait", wait)
        limit = WaitLimit(wait, f"other writers prevented the update of the key {key!r}")
        backoff = Backoff(self._connection.random)

        async def replace(old: Item[V] | None, value: V) -> bool:
            with suppress(VersionConflict):
                await self._write(key, self._codec.encode(value), "keep", old.version if old else 0)
                return True
            async with limit.applied():
                await asyncio.sleep(backoff.next_delay(_MAX_UPDATE_DELAY))
            return False

        return replace

    async def delete(self, key: str, /, *, if_version: int | None = None) -> bool:
        """Delete a key. Return False if it does not exist.

        Args:
            if_version: the version that the key must have, as in `set`.

        Raises:
            VersionConflict: the key has another version, or was deleted since `if_version`.
            RaftifyError: see `Cluster`.
        """
        return bool(await self._write(key, None, 0, if_version))

    async def items(self, *, prefix: str = "") -> list[Item[V]]:
        """Return the items whose keys begin with `prefix`, at one moment and sorted by key.

        Raises:
            RaftifyError: see `Cluster`.
        """
        return (await self.snapshot(prefix=prefix))[0]

    async def snapshot(self, *, prefix: str = "") -> tuple[list[Item[V]], int]:
        """Return the result of `items`, and the version of the store at that moment.

        Pass this version to `watch` as `after`, to receive all later changes.

        Raises:
            RaftifyError: see `Cluster`.
        """
        start = self._key(prefix, "prefix")
        while True:
            items = list[Item[V]]()
            key = start
            revision = 0
            # If the revision of the first page is compacted before the last page, start again.
            with suppress(RevisionCompacted):
                while key:
                    revision, kvs, key = await self._connection.caller.read(
                        Coordination.page, key, prefix_end(start), revision
                    )
                    items += map(self._item, kvs)
                self._connection.last_snapshot = self._prefix, revision
                return items, revision

    async def watch(
        self, *, prefix: str = "", after: Event[V] | int | None = None, timeout: float | None = 60.0
    ) -> ClusterWatch[Event[V]]:
        """Return an iterator over the changes of keys with `prefix`, in order and without gaps.

            async for event in await limits.watch(prefix="eu/"):
                print(event.key, "was deleted" if event.is_deleted else event.value)

        The iterator has each write that begins after this call has returned. Its `is_connected`
        shows whether the watch is up to date.

        Args:
            after: the last `Event` of an earlier watch, or a version from `snapshot` or `set`.
            timeout: seconds for which the watch waits without a cluster; None for no limit.

        Raises:
            NoLeader: during the iteration, after `timeout`. Resume after the last event.
            ChangesLost: during the iteration. The store no longer has the next change, or has not
                reached `after`. Or `after` is the version of several events, so it does not show
                which of them you have seen. Continue with `snapshot`.
            Overloaded: during the iteration. The member has too many watches. Resume later.
            RaftifyError: see `Cluster`. Without `after`, the call needs a leader, like `get`.
        """
        key = self._key(prefix, "prefix")
        last_key = None
        is_position = True
        if after is None:
            version = await self._connection.caller.read(Coordination.current_revision)
        elif isinstance(after, Event):
            version = check_int("after.version", after.version, 1)
            last_key = after.key
        else:
            version = check_int("after", after)
            is_position = not version or self._connection.last_snapshot == (self._prefix, version)
        events = self._events(key, version, last_key, is_position=is_position)
        return self._connection.watch(events, timeout)

    async def _events(
        self, key: bytes, version: int, last_key: str | None, *, is_position: bool
    ) -> AsyncGenerator[Event[V], None]:
        """Yield the events after `version` for the store's keys that begin with `key`.

        One revision can change several keys, and the reader may have seen only some. So with
        `last_key`, the revision `version` is read again, and its events up to that key are skipped.
        Without `is_position`, it is unknown what the reader has seen. The revision is then read
        again, too, and must have at most one event.
        """
        connection = self._connection
        start = version + 1 if is_position and last_key is None else version
        if version > await connection.read_with_retries(Coordination.current_revision):
            raise ChangesLost(
                f"the cluster has not reached version {version}, which may be from an earlier "
                "cluster: call `snapshot`, and watch after its version"
            )
        try:
            with connection.events.watch(key, prefix_end(key), start) as stream:
                while True:
                    kvs = [event.current for event in await stream.next()]
                    keys = [self._name(kv) for kv in kvs if kv.mod_revision == start]
                    if is_position:
                        seen = keys.index(last_key) + 1 if last_key in keys else 0
                    elif (seen := len(keys)) > 1:
                        raise ChangesLost(
                            f"{seen} events have version {version}, and you may have seen only "
                            "some: pass the last event as `after`, not its version, or call "
                            "`snapshot`, and watch after its version"
                        )
                    for kv in kvs[seen:]:
                        value = self._codec.decode(kv.value, kv.key) if kv.version else None
                        yield Event(self._name(kv), value, kv.mod_revision, not kv.version)
        except RevisionCompacted as error:
            raise ChangesLost(
                f"the changes before version {error.revision} were deleted: call `snapshot`, and "
                "watch after its version"
            ) from None
