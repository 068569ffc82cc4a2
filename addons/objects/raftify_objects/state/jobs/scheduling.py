"""The jobs that one command schedules or cancels. They are stored with its other changes.

A job is a timer, which runs a command later, or the call of an effect. It must exist exactly if the
command that has scheduled it is committed. So `context().schedule` starts nothing. It checks and
encodes the call, which may have 256 KiB, turns a delay into a time of the leader's wall clock, and
adds a `JobRecord` to the `JobChanges` of the transaction. `named` gives this pending job a name,
and `then` adds a command for the result of an effect. `for_each` adds a timer with a range of keys.
At the end of the command, `finish` turns the pending jobs into changes of records
(`store/jobs.py`), and the leader later runs them (`jobs/`).

Each job has a key and a name. The key is a UUID that is computed from the cluster uid, the revision
and the job's number in its command. The name is the key, unless the program chooses one. For
example, revision 7 schedules a timer with the name "expire-17". Revision 9 uses this name again,
which replaces the timer by one with a new key. `cancel("expire-17")` deletes it.

An effect that has begun cannot be undone: the customer may be charged already. So `cancel` keeps
its job and returns False, and the program gets the outcome through `then`.

Invariants:

- At most one stored job has a given name, and no two committed jobs have the same key.
- After an effect has begun, a command can delete its job only with `cancel(force=True)`.
- A new job never deletes a job whose effect has begun, or a dead letter, which is a job that has
  failed finally. If it takes their name, they stay under `REPLACED_PREFIX` and their key.
- The arguments are encoded when the job is scheduled, so later changes of them have no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from hashlib import blake2b
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    runtime_checkable,
)
from uuid import UUID

from msgspec import structs

from raftify.errors import ConfigError
from raftify.errors.arguments import text
from raftify_objects.shapes.shape import Field
from raftify_objects.state.jobs.effects import EffectFunction, method_for_job, mistake
from raftify_objects.store.jobs import (
    MAX_NAME_BYTES,
    PERIODIC_PREFIX,
    REPLACED_PREFIX,
    JobRecord,
    Jobs,
    JobState,
    Sweep,
)
from raftify_objects.store.records import after_prefix
from raftify_objects.tracing import with_current_span
from raftify_objects.values.methods import Method

P = ParamSpec("P")
R = TypeVar("R")
_Key_co = TypeVar("_Key_co", covariant=True)


class _State(Protocol):
    """Stands for `State` in type hints. An import of that class would be a cycle."""

    _raftify_version: ClassVar[int]


@runtime_checkable
class AnyTable(Protocol[_Key_co]):
    """Stands for `Table` in type hints, for the same reason."""

    _field: Field

    def __iter__(self) -> Iterator[_Key_co]: ...

    def _walk(self, low: bytes, high: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]: ...


#: The `self` of a command. With `Any`, a type checker would accept an effect whose first argument
#: is missing, because it would take the first parameter for `self`.
AnyState = TypeVar("AnyState", bound=_State)

#: The limit for one encoded call. A job can have two, for its effect and for `then`, and each
#: attempt writes the whole job to the log again.
MAX_CALL_BYTES: Final = 256 << 10


class JobOrigin(NamedTuple):
    """The transaction that creates jobs. No two committed ones have the same cluster and revision.

    Attributes:
        wall_clock: the leader's clock, in seconds since the Unix epoch.
        elapsed: `Context.elapsed`, in seconds.
        now: `Context.now`, which can be later than `wall_clock`. Delays begin at this time,
            because a program compares them with the times that it has computed from `now`.
    """

    cluster_uid: str
    revision: int
    wall_clock: float
    elapsed: float
    now: float

    def new_job(self, number: int, time: float | None) -> JobRecord:
        """Return a job that has its key and its time, but no call yet.

        Args:
            number: distinguishes the jobs of this transaction.
            time: the start on the wall clock. With None, the job is due at the current elapsed
                time, so a leader with a wrong wall clock cannot delay it.
        """
        digest = blake2b(f"{self.cluster_uid} {self.revision} {number}".encode(), digest_size=10)
        # The key begins with the position, so that consecutive jobs share pages of the store. With
        # random keys, each job would change another page.
        position = (self.revision % 2**32).to_bytes(4) + (number % 2**16).to_bytes(2)
        key = str(UUID(bytes=position + digest.digest(), version=4))
        order = (self.revision, number)
        if time is None:
            return JobRecord(key, key, order, 0.0, state=JobState.DELAYED, retry_at=self.elapsed)
        return JobRecord(key, key, order, max(0.0, round(time, 6)))


def check_call_size(call: bytes, label: str) -> bytes:
    """Return `call`, or raise ConfigError if it is too large for a job."""
    if len(call) > MAX_CALL_BYTES:
        raise ConfigError(
            f"the arguments of {label} have {len(call):,} bytes, but a job allows "
            f"{MAX_CALL_BYTES >> 10} KiB: store the data in a table, and pass its key"
        )
    return call


def _encode(
    encode: Callable[..., bytes], args: Sequence[object], kwargs: Mapping[str, object]
) -> bytes:
    """Return the encoded call of a job. Arguments that do not match the hints are a `mistake`."""
    try:
        return encode(args, kwargs)
    except ConfigError as error:
        raise mistake(str(error)) from None


def _check_key_type(method: Method, call: bytes, table: Field, stored_key: bytes) -> None:
    """Fail unless `method` accepts a key of `table`. Otherwise only a dead letter would show it."""
    assert table.key is not None
    try:
        method.with_first(call, table.key.unpack(stored_key, len(table.prefix)))
    except ConfigError as error:
        raise mistake(f"`for_each` passes the keys of `{table.name}`: {error}") from None


def check_job_name(name: object) -> str:
    if not isinstance(name, str):
        raise mistake(f"the name of a job must be a str, not {type(name).__name__}")
    if not 0 < len(text("the name of a job", name).encode()) <= MAX_NAME_BYTES:
        raise ConfigError(f"the name of a job needs 1 to {MAX_NAME_BYTES} bytes: {name!r:.60}")
    if str(name).startswith(PERIODIC_PREFIX):
        raise ConfigError(f"names that begin with {PERIODIC_PREFIX!r} belong to periodic commands")
    return str(name)


class Scheduled:
    """A job that `context().schedule` has created. Use it only in that command."""

    def __init__(self, owner: JobChanges, job: JobRecord) -> None:
        self._owner = owner
        self._job = job
        owner.jobs[job.name] = job

    def named(self, name: str) -> Self:
        """Give the job a name for `context().cancel`. It replaces an earlier job with this name.

        If the effect of the earlier job has begun, that job only loses its name. It continues, and
        its `then` runs. A dead letter stays, too. Operators see both as "replaced:" and the key.

        Raises:
            ConfigError: the name is empty, reserved or longer than 200 bytes.
            CommandFailed: the job has a name already.
        """
        if self._job.name != self._job.key:
            raise mistake(f"this job has the name {self._job.name!r} already")
        if check_job_name(name).startswith(REPLACED_PREFIX):
            raise ConfigError(f"names that begin with {REPLACED_PREFIX!r} belong to replaced jobs")
        self._change(name=str(name))
        return self

    def _change(self, **values: object) -> None:
        """Replace fields of the pending job. Fail if it is no longer pending."""
        owner = self._owner
        old = self._job
        if owner.jobs.get(old.name) is not old:
            raise mistake("this job was replaced or cancelled, or its command has ended")
        del owner.jobs[old.name]
        self._job = structs.replace(old, **values)
        owner.jobs[self._job.name] = self._job


class ScheduledEffect(Scheduled, Generic[R]):
    """Like `Scheduled`, for an effect with the result `R`."""

    def then(
        self,
        command: Callable[Concatenate[AnyState, R, P], object],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Self:
        """Pass the result to `command`, which takes effect once, like a timer.

            @command
            def paid(self, outcome: Receipt | EffectFailure, order_id: UUID) -> None: ...

        If the hint includes `EffectFailure`, the command also gets the final failure. Otherwise the
        failed effect becomes a dead letter, which an operator can repeat with the same key.

        Args:
            command: gets the outcome as its first argument, before `args`.

        Raises:
            CommandFailed: the command does not accept these arguments, or the job has one already.
            ConfigError: the arguments are too large.
        """
        if self._job.command:
            raise mistake("an effect has only one `then`: schedule more jobs in its command")
        method = self._owner.command_of(command)
        call = check_call_size(_encode(method.encode_without_first, args, kwargs), method.label)
        self._change(command=method.name, call=with_current_span(call))
        return self


class ScheduledSweep(Scheduled):
    """Like `Scheduled`, for `context().for_each`."""

    def then(
        self,
        command: Callable[Concatenate[AnyState, P], object],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Self:
        """Run `command` once after the last record, like a timer. The table can be empty.

        Raises:
            CommandFailed: the command does not accept these arguments, or the job has one already.
            ConfigError: the arguments are too large.
        """
        sweep = self._job.sweep
        assert sweep is not None
        if sweep.then:
            raise mistake("`for_each` has only one `then`: schedule more jobs in its command")
        method = self._owner.command_of(command)
        call = check_call_size(_encode(method.encode_call, args, kwargs), method.label)
        sweep = structs.replace(sweep, then=method.name, then_call=with_current_span(call))
        self._change(sweep=sweep)
        return self


class JobChanges:
    """The jobs that one transaction has scheduled or cancelled so far.

    Args:
        method_of: returns the method of the State class for a function, or None.

    Attributes:
        jobs: the pending jobs by name. None means that the name was cancelled.
    """

    def __init__(
        self,
        stored: Jobs,
        method_of: Callable[[object], Method | None],
        origin: JobOrigin,
    ) -> None:
        self.jobs: dict[str, JobRecord | None] = {}
        #: The stored jobs that `cancel` has deleted, by name. `finish` deletes their records.
        self._cancelled: dict[str, JobRecord] = {}
        self._stored = stored
        self._method_of = method_of
        self._origin = origin
        self._count = 0

    def command_of(self, function: object) -> Method:
        """Return the command for `Shop.expire` or `self.expire`. Fail for another object."""
        method = self._method_of(getattr(function, "__func__", function))
        if method is None or method.kind != "command":
            raise mistake(
                "a job needs a method of this class with @command, or a function with @effect, "
                f"without parentheses and without a decorator above @effect, not {function!r:.60}"
            )
        return method

    def schedule(
        self, when: object, target: object, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Scheduled:
        self._count += 1
        job = self._origin.new_job(self._count, self._time_of(when))
        if isinstance(when, timedelta):
            end = max(0.0, round(self._origin.elapsed + job.time - self._origin.wall_clock, 6))
            job = structs.replace(job, delay_end=end)
        if isinstance(target, EffectFunction):
            method = method_for_job(target)
        else:
            method = self.command_of(target)
        call = check_call_size(_encode(method.encode_call, args, kwargs), method.label)
        call = with_current_span(call)
        if method.kind == "command":
            return Scheduled(self, structs.replace(job, command=method.name, call=call))
        job = structs.replace(job, effect=method.name, effect_call=call)
        return ScheduledEffect[Any](self, job)

    def for_each(
        self, table: object, command: object, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> ScheduledSweep:
        """Add a timer that visits the keys of `table`; see `Context.for_each`."""
        if not isinstance(table, AnyTable):
            raise mistake(
                "`for_each` needs a Table of this class, such as `self.orders`, not a "
                f"{type(table).__name__}. Use a loop for other collections"
            )
        if isinstance(command, EffectFunction):
            raise mistake("`for_each` needs a command: schedule the effect in that command")
        method = self.command_of(command)
        call = check_call_size(_encode(method.encode_without_first, args, kwargs), method.label)
        field = table._field
        low = field.prefix
        high = low
        # Without this end, a table that grows could keep the job running forever.
        if last := next(table._walk(low, after_prefix(low), reverse=True), None):
            high = last[0] + b"\0"
            _check_key_type(method, call, field, last[0])
        self._count += 1
        job = structs.replace(
            self._origin.new_job(self._count, None),
            command=method.name,
            call=with_current_span(call),
            sweep=Sweep(field.stored_name, low, high),
        )
        return ScheduledSweep(self, job)

    def cancel(self, name: object, *, force: bool) -> bool:
        """Delete the pending or stored job with this name; see `Context.cancel`."""
        name = check_job_name(name)
        if name in self.jobs:
            job = self.jobs[name]
        elif (job := self._stored.get(name)) is not None:
            if job.has_begun and not force:
                return False
            self._cancelled[name] = job
        self.jobs[name] = None
        return job is not None

    def finish(self) -> Jobs:
        """Write the pending jobs, and return the `Jobs` that has the changes of the records."""
        stored = self._stored
        while self._cancelled:
            stored.replace(self._cancelled.popitem()[1], None)
        while self.jobs:
            name, job = self.jobs.popitem()
            # The key of a new job is unique, so no stored job has it as its name.
            old = None if job is not None and name == job.key else stored.get(name)
            stored.replace(old, job)
            if job is not None and job.delay_end is not None:
                stored.note_delay(self._origin.wall_clock - self._origin.elapsed)
            # An effect that has begun must deliver its outcome. A dead letter stays, because a job
            # that is scheduled each night would otherwise delete the failure of the night before.
            if old is not None and (old.has_begun or old.state is JobState.DEAD):
                stored.replace(None, structs.replace(old, name=REPLACED_PREFIX + old.key))
        return stored

    def _time_of(self, when: object) -> float | None:
        """Convert the argument `when` to seconds since the Unix epoch. None means at once."""
        if when is None:
            return None
        if isinstance(when, timedelta):
            return self._origin.now + when.total_seconds()
        if isinstance(when, datetime) and when.utcoffset() is not None:
            return when.timestamp()
        raise mistake(
            "a job needs a timedelta, None for now, or a datetime with a time zone, because the "
            f"members can have different zones; not {when!r:.80}"
        )
