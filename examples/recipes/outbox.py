"""An outbox: an e-mail or a webhook after a write.

    raftify-cli serve examples.recipes.outbox:Shop ...

    await client.propose(Order("tea"))

A shop wants to send an e-mail for each order. `apply` must not send it, because each member runs
`apply`, and a restart applies old entries again. The caller should not send it either, because it
can crash directly after its `propose`.

So `apply` stores the e-mail in the state, in a collection that is called the *outbox*. One entry
stores both the order and its e-mail, so no order lacks its e-mail. A task on the leader sends each
e-mail, and then proposes `Sent` to delete it.

Each e-mail is sent at least once, and can be sent twice. For example, the leader crashes before it
proposes `Sent`. The next leader cannot know whether the e-mail has left, and sends it again. Both
attempts have the same `key`, so the receiver can drop the second one.

If `send_mail` raises, the task starts again with the same e-mail, and all later e-mails wait. That
is right for a temporary error. But one invalid address would stop the outbox forever. So catch a
permanent error, log it, and propose `Sent`.
"""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field
from itertools import islice
from uuid import UUID

from raftify import AbstractLogEntry, DataclassStateMachine, Raft


@dataclass
class Order(AbstractLogEntry[None]):
    item: str


@dataclass
class Sent(AbstractLogEntry[None]):
    key: UUID


async def send_mail(key: UUID, text: str) -> None:
    print(f"sending {key}: {text}")  # call your mail service, with `key` as its idempotency key
    await asyncio.sleep(1)


async def send_mails(raft: Raft["Shop"], _term: int) -> None:
    while True:
        for key, text in await raft.wait_for(Shop.next_mails):
            async with asyncio.timeout(30):  # a call that hangs would stop all e-mails
                await send_mail(key, text)
            await raft.propose(Sent(key))


@dataclass
class Shop(DataclassStateMachine):
    entry_type = Order | Sent
    leader_tasks = (send_mails,)
    orders: list[str] = field(default_factory=list)
    outbox: OrderedDict[UUID, str] = field(default_factory=OrderedDict)

    def apply(self, entry: Order | Sent) -> None:
        match entry:
            case Order(item):
                self.orders.append(item)
                self.outbox[self.uuid4()] = f"Thank you for the order of {item}"
            case Sent(key):
                self.outbox.pop(key, None)

    def next_mails(self) -> list[tuple[UUID, str]]:
        return [*islice(self.outbox.items(), 10)]
