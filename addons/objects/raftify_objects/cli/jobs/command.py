"""`raftify-cli jobs`: lists and changes the timers and effects of a `State` class.

`list` reads the jobs in pages, from a cluster, a data directory or a backup (`open_source`). The
dead letters come first, sorted by name, and then the jobs of each command and of each effect. The
periodic commands are printed last.

`retry` and `drop` send one `Operate` request for each name, and stop at a failure. `drop
--function` repeats its request until the leader finds no further job. `pause` and `resume` send one
request. `resume` then warns about the pauses that remain.

With `--all`, the command reads a page of dead letters, changes them, and reads the page after the
last name. For example, a page ends with "mail:17", and this job fails again at once. The next page
begins after "mail:17", so the command retries the job only once, and ends.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any, Final

from msgspec import MsgspecError, msgpack

from raftify.cli.options import open_client
from raftify.cli.output import print_json, print_result, print_warning
from raftify.client import RaftServiceClient
from raftify.errors import ConfigError, MalformedMessage, Rejected
from raftify.errors.text import printable
from raftify_objects.api.upgrading import run_through_upgrade
from raftify_objects.cli.describe.tables import (
    ReadPage,
    is_source_a_path,
    needs_state_class,
    open_source,
    query_pages,
    shape_of,
)
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.jobs.interventions import DropResult, Operate
from raftify_objects.jobs.operation import describe_pauses, operate_request
from raftify_objects.store.jobs import (
    PERIODIC_PREFIX,
    JobRecord,
    JobState,
    PauseCause,
    Pauses,
    Period,
    Sweep,
    decode_job,
)
from raftify_objects.store.pages import PageRequest, RecordPage
from raftify_objects.values.display import show_value
from raftify_objects.values.methods import failure_message, is_failure, split_call

#: The maximum number of jobs in a page. `--all` sends the requests for a page concurrently, so that
#: they share log entries.
_PAGE_JOBS: Final = 128
#: The end of the line that confirms each action.
_DONE: Final = {"retry": "will run again", "drop": "is dropped"}
_CAUSES: Final = {
    PauseCause.RESTORE: "after a restore",
    PauseCause.OPERATOR: "by an operator",
    PauseCause.START: "at the start of a member",
    PauseCause.FAILURE: "after a timer of this command has hung or crashed",
}


async def list_jobs(arguments: argparse.Namespace) -> None:
    """Print the dead letters, the jobs of each function, and the periodic commands."""
    count = 0
    async with open_source(arguments) as read:
        # Each page has the pauses and all periodic commands, so the smallest page is sufficient.
        first = await read(PageRequest(limit=1, has_jobs=True))
        can_run = first.pauses.of_all is None and not is_source_a_path(arguments)
        async for jobs in _pages(read):
            for job in jobs:
                if count and count == arguments.limit:
                    print_warning(f"there are more than {count} jobs: --limit 0 shows all")
                    return
                count += 1
                described = _described(
                    job, first.pauses, can_run=can_run, clock_offset=first.clock_offset
                )
                described["workers"] |= job.effect in first.worker_effects
                _print_job(described, raw=arguments.raw)
    for command, period in first.periods.items():
        _print_job(_described_period(command, period, first.pauses), raw=arguments.raw)
    if not count and not first.periods and not arguments.raw:
        print("there are no jobs")


async def _pages(read: ReadPage) -> AsyncIterator[list[JobRecord]]:
    """Yield all jobs in pages, the dead letters first. Warn if jobs are paused."""
    page = await read(PageRequest(limit=_PAGE_JOBS, has_jobs=True))
    shape_of(page)  # raises if the data is not that of a `State` class
    _warn_about(page)
    if page.hides_arguments and page.records:
        print_warning(
            "only an administrator sees arguments and errors, and not with --stale. Without a "
            "leader, list the jobs of a file from `raftify-cli backup --stale`"
        )
    while True:
        try:
            jobs = [decode_job(data) for _, data in page.records]
        except (MsgspecError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"cannot decode a job: {error}") from None
        yield jobs
        if not (page.has_more and jobs):
            return
        # The lowest key after the last key of this page.
        low = page.records[-1][0] + b"\0"
        page = await read(PageRequest(low=low, limit=_PAGE_JOBS, has_jobs=True))


def _warn_about(page: RecordPage) -> None:
    """Print a warning for each kind of pause."""
    for text in filter(None, describe_pauses(page.pauses).values()):
        print_warning(text)


def _described(
    job: JobRecord, pauses: Pauses, *, can_run: bool = True, clock_offset: float = 0.0
) -> dict[str, Any]:
    """Return the fields of a job as `--json` prints them.

    `can_run` is False while all jobs are paused, and for a backup or a directory. The records then
    show only that an attempt had started, and not that it still runs. `clock_offset` is that of
    `RecordPage`.
    """
    # Both WAITING and DELAYED mean that the job waits. They differ only in their clock.
    state = "waiting" if job.state is JobState.DELAYED else job.state.name.lower()
    if job.state in (JobState.RUNNING, JobState.TAKEN):
        state = "running" if can_run else "started"
    lease = job.lease if job.state is JobState.TAKEN else None
    is_retry = job.state is JobState.DELAYED and job.retry_at and (job.attempts or job.error)
    return {
        "name": job.name,
        "state": state,
        "paused": None if job.state is JobState.DEAD else pauses.cause_for(job.queues),
        "time": _time(job.time),
        "every": None,
        "failed": _time(job.failed_at) if job.state is JobState.DEAD else None,
        "attempts": job.attempts,
        "next_attempt": _time(job.retry_at + clock_offset) if is_retry else None,
        "error": job.error or None,
        "key": job.key,
        "effect": job.effect or None,
        "effect_arguments": _arguments(job.effect_call),
        "command": job.command or None,
        "arguments": _arguments(job.call),
        "for_each": job.sweep and _described_sweep(job.sweep),
        "workers": job.lease is not None,
        "worker": (lease and lease.worker) or None,
    }


def _described_sweep(sweep: Sweep) -> dict[str, Any]:
    return {
        "table": sweep.table,
        "visited": sweep.visited,
        "then": sweep.then or None,
        "then_arguments": _arguments(sweep.then_call),
    }


def _arguments(call: bytes) -> object:
    return show_value(bytes(split_call(call)[1])) if call else None


def _described_period(command: str, period: Period, pauses: Pauses) -> dict[str, Any]:
    """Return the next run of a periodic command in the form of `_described`."""
    job = JobRecord(PERIODIC_PREFIX + command, "", (0, 0), period.end, command)
    every = period.cron or f"{period.interval:.12g} s"
    return _described(job, pauses) | {"state": "periodic", "every": every, "key": None}


def _time(seconds: float) -> str | None:
    """Return a Unix time in ISO format and UTC. Return None for 0, which means no time."""
    try:
        return datetime.fromtimestamp(seconds, UTC).isoformat("T", "seconds") if seconds else None
    except (ValueError, OverflowError, OSError):  # a delay can end after the year 9999
        return str(seconds)


def _print_job(job: dict[str, Any], *, raw: bool) -> None:
    """Print a job as lines. A table would cut the name, which an operator must copy."""
    if raw:
        print_json(job)
        return
    print(printable(f"{job['state']:8} {shlex.quote(job['name'])}"))
    sweep = job["for_each"]
    needs_worker = job["workers"] and job["state"] == "waiting"
    for label, value in (
        ("effect", _call(job["effect"], job["effect_arguments"])),
        ("then" if job["effect"] else "command", _call(job["command"], job["arguments"])),
        ("for_each", sweep and f"{sweep['table']} (visited: {sweep['visited']:,})"),
        ("then", sweep and _call(sweep["then"], sweep["then_arguments"])),
        ("worker", "none runs it now" if needs_worker else job["worker"]),
        ("paused", _CAUSES.get(job["paused"])),
        *((label, job[label]) for label in ("every", "time", "failed", "attempts", "next_attempt")),
        ("error", job["error"]),
    ):
        if value:
            print(printable(f"         {label}: {value}"))


def _call(name: str | None, arguments: object) -> str | None:
    """Return the name of a command or an effect, with at most 500 characters of arguments."""
    return f"{name} {json.dumps(arguments, ensure_ascii=False):.500}" if arguments else name


async def operate(arguments: argparse.Namespace) -> None:
    """Retry, drop, pause or resume jobs."""
    is_pause = arguments.action in ("pause", "resume")
    if arguments.function == "":
        raise ConfigError("--function needs the name of a command or an effect")
    if not is_pause and sum(map(bool, (arguments.names, arguments.all, arguments.function))) != 1:
        if arguments.action == "drop":
            raise ConfigError("pass either the names of jobs, or --all, or --function")
        raise ConfigError("pass either the names of dead letters, or --all")
    async with open_client(arguments) as client:
        if is_pause:
            await _change_pause(client, arguments)
        elif arguments.function:
            await _drop_function(client, arguments)
        elif arguments.all:
            await _change_dead_letters(client, arguments)
        else:
            for name in arguments.names:
                await _change_job(client, arguments, name)


async def _change_pause(client: RaftServiceClient, arguments: argparse.Namespace) -> None:
    function = arguments.function
    await _send(client, arguments, Operate(arguments.action, function=function or ""))
    is_paused = arguments.action == "pause"
    subject = f"the jobs of `{function}`" if function else "jobs"
    text = f"{subject} are {'paused' if is_paused else 'resumed'}"
    print_result({"paused": is_paused, "function": function}, text, raw=arguments.raw)
    if not is_paused:
        _warn_about(await query_pages(client)(PageRequest(limit=1, has_jobs=True)))


async def _change_job(
    client: RaftServiceClient, arguments: argparse.Namespace, name: str, key: str = ""
) -> None:
    """Retry or drop one job."""
    response = await _send(client, arguments, Operate(arguments.action, name, key=key))
    text = f"{name} {_DONE[arguments.action]}"
    if arguments.action == "drop" and _decode_dropped(response).failures:
        text += "; its `then` gets an EffectFailure"
    elif arguments.action == "drop" and name.startswith(PERIODIC_PREFIX):
        text += "; the next period creates a new job"
    print_result({"name": name, "action": arguments.action}, text, raw=arguments.raw)


async def _change_dead_letters(client: RaftServiceClient, arguments: argparse.Namespace) -> None:
    """Retry or drop all dead letters."""
    # Each page begins after the last name of the previous page. So a job that fails again at once
    # is not retried forever.
    count = 0
    async for jobs in _pages(query_pages(client)):
        dead = [job for job in jobs if job.state is JobState.DEAD]
        # The key protects a new job that takes the name of a dead letter meanwhile.
        changes = (_change_job(client, arguments, job.name, job.key) for job in dead)
        # All requests of the page end before an error closes the client.
        for error in await asyncio.gather(*changes, return_exceptions=True):
            if error is not None:
                raise error
        count += len(dead)
        if len(dead) < len(jobs):
            break  # the dead letters come first, so later pages have none
    if not count and not arguments.raw:
        print("there are no dead letters")


async def _drop_function(client: RaftServiceClient, arguments: argparse.Namespace) -> None:
    """Drop all jobs of one command or effect."""
    function = arguments.function
    total = DropResult(position="")
    while total.position is not None:
        step = Operate("drop", total.position, function, has_dropped=total.count > 0)
        last = _decode_dropped(await _send(client, arguments, step))
        total = DropResult(total.count + last.count, total.failures + last.failures, last.position)
    text = f"the jobs of `{function}` are dropped ({total.count:,})"
    if total.failures:
        text += f"; the `then` of {total.failures:,} gets an EffectFailure"
    result = {"function": function, "action": "drop", "count": total.count}
    print_result(result, text, raw=arguments.raw)


def _decode_dropped(response: bytes) -> DropResult:
    try:
        return msgpack.decode(response, type=DropResult)
    except (MsgspecError, ValueError, RecursionError) as error:
        raise MalformedMessage(f"cannot decode the result of a drop: {error}") from None


async def _send(client: RaftServiceClient, arguments: argparse.Namespace, step: Operate) -> bytes:
    """Send an operator's request to the leader. Raise Rejected if its transaction fails."""
    with needs_state_class():
        request = operate_request(step)
        response = await run_through_upgrade(
            lambda left: ClientCalls(client).request(request, timeout=left), arguments.timeout
        )
    if is_failure(response):
        raise Rejected(failure_message(response))
    return response
