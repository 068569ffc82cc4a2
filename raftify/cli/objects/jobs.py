"""`raftify-cli jobs list`, `retry`, `drop` and `resume`: the timers and effects of a `State` class.

`list` reads the jobs in pages, from a cluster, a data directory or a backup (`open_source`). The
dead letters come first, sorted by name, and then the timers and the jobs of each effect. The
periodic commands are printed last.

`retry` and `drop` send one `Operate` request for each dead letter, and stop at a failure. `resume`
ends the pause of the jobs after a restore.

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

from msgspec import MsgspecError

from raftify.cli.objects.tables import (
    ReadPage,
    is_source_a_path,
    needs_state_class,
    open_source,
    query_pages,
    shape_of,
)
from raftify.cli.options import open_client
from raftify.cli.output import print_json, print_result, print_warning
from raftify.errors import ConfigError, MalformedMessage, Rejected
from raftify.errors.text import printable
from raftify.objects.jobs.operation import operate_request
from raftify.objects.jobs.steps import Operate
from raftify.objects.store.jobs import PERIODIC_PREFIX, JobRecord, JobState, Period, decode_job
from raftify.objects.store.pages import PageRequest
from raftify.objects.values.display import show_value
from raftify.objects.values.methods import failure_message, is_failure, split_call
from raftify.raft.client import RaftServiceClient

#: The maximum number of jobs in a page. `--all` sends the requests for a page concurrently, so that
#: they share log entries.
_PAGE_JOBS: Final = 128
#: The end of the line that confirms each action.
_DONE: Final = {"retry": "will run again", "drop": "is dropped"}


async def list_jobs(arguments: argparse.Namespace) -> None:
    """Print the dead letters, the timers, the jobs of each effect, and the periodic commands."""
    count = 0
    async with open_source(arguments) as read:
        # Each page has the pause and all periodic commands, so the smallest page is sufficient.
        first = await read(PageRequest(limit=1, has_jobs=True))
        can_run = not first.are_jobs_paused and not is_source_a_path(arguments)
        async for jobs in _pages(read):
            for job in jobs:
                if count and count == arguments.limit:
                    print_warning(f"there are more than {count} jobs: --limit 0 shows all")
                    return
                count += 1
                _print_job(_described(job, can_run=can_run), raw=arguments.raw)
    for command, period in first.periods.items():
        _print_job(_described_period(command, period), raw=arguments.raw)
    if not count and not first.periods and not arguments.raw:
        print("there are no jobs")


async def _pages(read: ReadPage) -> AsyncIterator[list[JobRecord]]:
    """Yield all jobs in pages, the dead letters first. Warn if the jobs are paused."""
    page = await read(PageRequest(limit=_PAGE_JOBS, has_jobs=True))
    shape_of(page)  # raises if the data is not that of a `State` class
    if page.are_jobs_paused:
        print_warning("jobs are paused after a restore: `raftify-cli jobs resume` lets them run")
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


def _described(job: JobRecord, *, can_run: bool = True) -> dict[str, Any]:
    """Return the fields of a job as `--json` prints them.

    `can_run` is False for paused jobs, a backup or a directory. Their records show only that an
    attempt had started, and not that it still runs.
    """
    # Both WAITING and DELAYED mean that the job waits. They differ only in their clock.
    state = "waiting" if job.state is JobState.DELAYED else job.state.name.lower()
    if job.state is JobState.RUNNING and not can_run:
        state = "started"
    arguments, effect_arguments = (
        show_value(bytes(split_call(call)[1])) if call else None
        for call in (job.call, job.effect_call)
    )
    return {
        "name": job.name,
        "state": state,
        "time": _time(job.time),
        "every": None,
        "failed": _time(job.failed_at) if job.state is JobState.DEAD else None,
        "attempts": job.attempts,
        "error": job.error or None,
        "key": job.key,
        "effect": job.effect or None,
        "effect_arguments": effect_arguments,
        "command": job.command or None,
        "arguments": arguments,
    }


def _described_period(command: str, period: Period) -> dict[str, Any]:
    """Return the next run of a periodic command in the form of `_described`."""
    job = JobRecord(PERIODIC_PREFIX + command, "", (0, 0), period.end, command)
    every = period.cron or f"{period.interval:.12g} s"
    return _described(job) | {"state": "periodic", "every": every, "key": None}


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
    for label, value in (
        ("effect", _call(job["effect"], job["effect_arguments"])),
        ("then" if job["effect"] else "command", _call(job["command"], job["arguments"])),
        *((label, job[label]) for label in ("every", "time", "failed", "attempts", "error")),
    ):
        if value:
            print(printable(f"         {label}: {value}"))


def _call(name: str | None, arguments: object) -> str | None:
    """Return the name of a command or an effect, with at most 500 characters of arguments."""
    return f"{name} {json.dumps(arguments, ensure_ascii=False):.500}" if arguments else name


async def operate(arguments: argparse.Namespace) -> None:
    """Resume the jobs, or retry or drop dead letters."""
    if arguments.action != "resume" and bool(arguments.names) == arguments.all:
        raise ConfigError("pass either the names of dead letters, or --all")
    async with open_client(arguments) as client:
        if arguments.action == "resume":
            await _send(client, Operate("resume"))
            print_result({"paused": False}, "jobs are resumed", raw=arguments.raw)
            return

        async def change(name: str) -> None:
            await _send(client, Operate(arguments.action, name))
            text = f"{name} {_DONE[arguments.action]}"
            print_result({"name": name, "action": arguments.action}, text, raw=arguments.raw)

        for name in arguments.names:
            await change(name)
        if not arguments.all:
            return
        # Each page begins after the last name of the previous page. So a job that fails again at
        # once is not retried forever.
        count = 0
        async for jobs in _pages(query_pages(client)):
            dead = [job.name for job in jobs if job.state is JobState.DEAD]
            # All requests of the page end before an error closes the client.
            for error in await asyncio.gather(*map(change, dead), return_exceptions=True):
                if error is not None:
                    raise error
            count += len(dead)
            if len(dead) < len(jobs):
                break  # the dead letters come first, so later pages have none
        if not count and not arguments.raw:
            print("there are no dead letters")


async def _send(client: RaftServiceClient, step: Operate) -> None:
    """Send an operator's request to the leader. Raise Rejected if its transaction fails."""
    with needs_state_class():
        response = await client.request(operate_request(step))
    if is_failure(response):
        raise Rejected(failure_message(response))
