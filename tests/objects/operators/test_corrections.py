"""An administrator corrects one record in a simulated cluster."""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing
from typing import Any
from unittest.mock import patch

import pytest

from raftify import Table
from raftify.cli.objects.records import send_correction
from raftify.errors import OutcomeUnknown, PermissionDenied, QuotaExceeded, RaftifyError, Rejected
from raftify.extensions import Caller
from raftify.objects.leader.corrections.messages import Correction, etag_of
from raftify.objects.prefixes import ADMINISTRATOR_PREFIX, CORRECTION_PREFIX
from raftify.objects.store.records import SHAPE
from raftify.objects.values.methods import failure_message
from raftify.raft.client.session import Session
from raftify.raft.service import REQUEST, SESSION_PREFIX
from raftify.raft.sessions import OPEN_ENTRY
from tests.support.states import Bank, Members, SimulatedClient, all_records, replicated

ANN = b"ann\0\0"


async def correction(members: Members, value: str | None, field: str = "accounts") -> Correction:
    """Return a request for the record of Ann, with its present etag."""
    replica = (await members.cluster.leader()).machine
    old = all_records(replica).get(field.encode() + b"\0" + ANN)
    return Correction(field, ANN, value, etag_of(replica.shape or b"", field, ANN, old))


@replicated(Bank)
async def test_a_correction_takes_effect_once_and_watches_see_it(members: Members) -> None:
    client = SimulatedClient(Bank, members.cluster)
    await client.call(Bank.deposit, "ann", 5)
    send = client.client.request
    lost: list[bytes] = []

    async def lose_the_first_response(request: bytes, timeout: float | None) -> bytes:
        response = await send(request, timeout=timeout)
        if request.startswith(CORRECTION_PREFIX) and not request.endswith(OPEN_ENTRY) and not lost:
            lost.append(request)
            await client.call(Bank.deposit, "ann", -2)  # the record has its old etag again
            raise OutcomeUnknown("the response was lost")
        return response

    _, _, revision = await client.call(Bank.clocks)
    with patch.object(client.client, "request", lose_the_first_response):
        result = await send_correction(client.client, await correction(members, "7"), 10)
    assert result.has_effect
    assert await members.agreed(lambda bank: dict(bank.accounts)) == {"ann": 5}
    async with aclosing(await client.watch(after=revision)) as changes:
        change = await anext(changes)
    accounts: dict[str, int] = {}
    change.apply_to(lambda bank: bank.accounts, accounts)
    assert (change.command, accounts) == ("(operator)", {"ann": 7})
    await client.client.close()


@replicated(Bank, 1)
async def test_only_an_administrator_can_correct_a_record(members: Members) -> None:
    (leader,) = await members.roles()
    await members.call(leader, Bank.deposit, "ann", 5)
    body = (await correction(members, "7")).encode()
    service: Any = members.callers[leader]._service
    request = CORRECTION_PREFIX + REQUEST.pack(SESSION_PREFIX, 1, 0, 0) + body
    with pytest.raises(PermissionDenied, match="--role admin"):
        service.request(request, Caller("shop", is_administrator=False), 0)
    # Without the prefix, which the log depends on, the bytes are no request for any role.
    client = members.cluster.client()
    for role in (b"", ADMINISTRATOR_PREFIX):
        session = Session(lambda data, timeout, role=role: client.request(role + data), 10)
        for data in (body, CORRECTION_PREFIX + body):
            assert "not a call" in failure_message(await session.propose(data))
    assert await members.read(leader, Bank.balance, "ann") == 5
    await client.close()


@replicated(Bank, 1)
async def test_a_correction_cannot_reach_the_records_of_the_framework(members: Members) -> None:
    (leader,) = await members.roles()
    await members.call(leader, Bank.deposit, "ann", 5)
    client = members.cluster.client()
    records = all_records(leader.machine)
    for field, key in (("", b"t"), ("", b"naccounts\0"), ("accounts", b""), ("\0", b"t")):
        etag = etag_of(records[SHAPE], field, key, records.get(f"{field}\0".encode() + key))
        with pytest.raises(RaftifyError, match=r"has no field|cannot decode the key"):
            await send_correction(client, Correction(field, key, None, etag), 10)
    for data in (b"", REQUEST.pack(SESSION_PREFIX, 1, 0, 0) + b"\xc1"):
        with pytest.raises(Rejected, match="invalid request for a record"):
            await client.request(CORRECTION_PREFIX + data)
    assert await members.agreed(lambda bank: len(bank.accounts)) == 1
    await client.close()


@replicated(Bank, 1)
async def test_the_log_names_the_administrator_and_the_key_but_no_value(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    (leader,) = await members.roles()
    await members.call(leader, Bank.deposit, "ann", 4711)
    service: Any = members.callers[leader]._service
    caller = Caller("eve", is_administrator=True)

    def send(data: bytes, timeout: float) -> Any:
        return leader.call(lambda _: service.request(CORRECTION_PREFIX + data, caller, timeout))

    session = Session(send, 10)
    caplog.clear()
    with caplog.at_level(logging.INFO):
        for value in ('"4712"', "4713", None):
            await session.propose((await correction(members, value)).encode())
    assert [text.partition("the administrator ")[2] for text in caplog.messages] == [
        'eve asks to write the record accounts["ann"]',
        'has not changed the record accounts["ann"]',
        'eve asks to write the record accounts["ann"]',
        'has changed the record accounts["ann"]',
        'eve asks to delete the record accounts["ann"]',
        'has changed the record accounts["ann"]',
    ]


class Drawer(Bank):
    texts: Table[str, str]


@replicated(Drawer, 1)
async def test_the_quota_refuses_a_correction_that_enlarges_the_data(members: Members) -> None:
    (leader,) = await members.roles()
    leader.storage.size_bytes = 1 << 20
    await members.restart(leader)
    client = members.cluster.client()
    await members.call(await members.cluster.leader(), Bank.deposit, "ann")
    await asyncio.sleep(1.5)  # virtual time, until the leader has measured its disk
    large = await correction(members, f'"{"x" * 500_000}"', "texts")
    with pytest.raises(QuotaExceeded):
        await send_correction(client, large, 10)
    await send_correction(client, await correction(members, None), 10)
    assert await members.agreed(lambda bank: len(bank.accounts) + len(bank.texts)) == 0
    await client.close()
