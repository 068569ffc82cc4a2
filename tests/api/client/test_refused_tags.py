"""A call whose tag is refused again and again is repeated with pauses."""

import asyncio
from itertools import pairwise

from raftify.errors import Rejected
from raftify.errors.reasons import ErrorReason
from raftify.transport.ordered_calls import OrderedCalls, new_caller_id

REFUSALS = 5


class RefusedCalls(OrderedCalls):
    """Its leader is in the same process, so each answer comes in the next iteration of the loop."""

    def __init__(self):
        super().__init__(new_caller_id)
        self.times = []

    def _ready_leader(self, now):
        return self

    async def _find_leader(self, call, error):
        return self

    def _on_error(self, call, error):
        return False

    def _deadline_error(self, call, last_error):
        return last_error

    def submit(self, attempt):
        self.times.append(self._loop.time())
        if len(self.times) > REFUSALS:
            attempt.answer([b"done"])
        else:
            error = Rejected("its predecessor is missing")
            error._with_reason(ErrorReason.CALL_OUT_OF_ORDER)
            self._loop.call_soon(attempt.set_exception, error)


async def test_each_repetition_after_the_first_one_waits():
    calls = RefusedCalls()
    assert await calls.add(b"a", None, asyncio.get_running_loop(), timeout=30) == b"done"
    pauses = [later - earlier for earlier, later in pairwise(calls.times[1:])]
    assert len(pauses) == REFUSALS - 1
    assert min(pauses) > 0.01
