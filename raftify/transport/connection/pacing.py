"""Lets the sender of a stream write fewer and larger batches while the receiver lags.

A read of gRPC takes two iterations of the event loop, however small its message is. If the program
uses 20 ms of each iteration, a stream delivers 25 messages per second. A faster sender does not
notice that: HTTP/2 limits only the unread bytes, and thousands of small messages fit into this
limit. Without pacing, 60 writes per second would wait ever longer, until all of them time out.

So the receiver returns *receipts* (`Receipts`). A receipt is the number of batches that it has read
on this stream. While receipts are late, the sender waits between two batches (`Pacer`). Its items
collect in its queue, and the next batch contains all of them.

Example: a follower reads one batch in 40 ms. Six batches have no receipt, and the receipt is 240 ms
late. So the leader waits for 40 ms, and the number of unread batches no longer grows.

Invariants:

- A sender does not wait if its receiver keeps up and a round trip takes less than 25 ms.
- A sender waits only while the receiver owes a receipt. Each receipt can end the delay.
- No delay follows a full batch, because a delay would not make the next batch larger.
- A message with only a receipt is no batch. It is never delayed, and gets no receipt.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Final

#: A receiver owes a receipt after this many batches. A receipt for each batch would double the
#: messages of an idle cluster.
_RECEIPT_BATCHES: Final = 3
#: Seconds for which the receiver then waits. This limits a busy stream to 40 separate receipts per
#: second, and usually lets a batch in the other direction carry the receipt.
_RECEIPT_DELAY: Final = 0.025
#: Seconds after which the sender regards a receipt as late.
_LATE_AFTER: Final = 2 * _RECEIPT_DELAY
#: A stream with late receipts settles at about this many batches without a receipt. More would wait
#: longer at a slow receiver. Fewer would cause longer delays for a distant one.
_TARGET_BATCHES: Final = 6
#: The sender keeps the times of at most this many batches, because a receiver may send no receipt.
_MAX_TIMES: Final = 256


class Pacer:
    """Decides when the sender of one stream may write its next batch. No method waits.

    Args:
        wake: is called when `is_delayed` becomes False.
        max_delay: the longest time between two batches, in seconds.
    """

    def __init__(self, wake: Callable[[], None], max_delay: float = math.inf) -> None:
        #: The owner must not write a batch now.
        self.is_delayed = False
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._max_delay = max_delay
        self._sent = 0
        #: When each batch without a receipt was sent, oldest first.
        self._times: deque[float] = deque(maxlen=_MAX_TIMES)
        #: The seconds by which the last receipt was late. Without this value, each receipt of a
        #: slow receiver would allow a burst of small batches.
        self._last_lateness = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def on_batch(self, *, is_full: bool) -> None:
        """Count a batch before its write. `is_full` means that further items had no room in it."""
        self._sent += 1
        self._times.append(self._loop.time())
        if not is_full and len(self._times) >= _RECEIPT_BATCHES:
            self._update_delay()

    def on_receipt(self, receipt: int) -> None:
        """Record that the receiver has read the first `receipt` batches."""
        unread = max(self._sent - receipt, 0)
        if unread >= len(self._times):
            return
        self._last_lateness = self._lateness()
        while len(self._times) > unread:
            self._times.popleft()
        if self.is_delayed:
            self._update_delay()

    def resume(self) -> None:
        """End the current delay. Call it also at the end of the stream, to cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self.is_delayed = False
            self._wake()

    def reset(self) -> None:
        """Forget the batches of a stream that has ended, to use this object for the next one."""
        self.resume()
        self._sent = 0
        self._times.clear()
        self._last_lateness = 0.0

    def _lateness(self) -> float:
        """Return the seconds by which the next receipt is late, or 0."""
        if len(self._times) < _RECEIPT_BATCHES:
            return 0.0
        return max(self._loop.time() - self._times[_RECEIPT_BATCHES - 1] - _LATE_AFTER, 0.0)

    def _update_delay(self) -> None:
        """Start, change or end the delay after the last batch."""
        unread = len(self._times)
        lateness = max(self._lateness(), self._last_lateness)
        if unread < _RECEIPT_BATCHES or not lateness:
            self.resume()
            return
        # The receiver needs about `lateness / unread` for each batch. The delay equals that time at
        # the target. It is longer above the target, so that the receiver catches up.
        delay = lateness / unread * (unread / _TARGET_BATCHES) ** 2
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(self._times[-1] + min(delay, self._max_delay), self.resume)
        self.is_delayed = True


class Receipts:
    """Counts the batches that one stream has delivered.

    Args:
        wake: is called when `is_due` becomes True.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        #: The owner must send the result of `take` now, also if it has nothing else to send.
        self.is_due = False
        self._wake = wake
        self._read = 0
        self._reported = 0
        self._timer: asyncio.TimerHandle | None = None

    def on_batch(self) -> None:
        """Count a batch that was read."""
        self.on_read(self._read + 1)

    def on_read(self, batches: int) -> None:
        """Set the number of read batches. It falls if the sender has opened a new stream."""
        if batches < self._read:
            self._reported = 0
        self._read = batches
        if self._timer is None and batches - self._reported >= _RECEIPT_BATCHES:
            self._timer = asyncio.get_running_loop().call_later(_RECEIPT_DELAY, self._on_due)

    def take(self) -> int:
        """Return the receipt for the next message to the sender."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.is_due = False
        self._reported = self._read
        return self._read

    def _on_due(self) -> None:
        self.is_due = True
        self._wake()
