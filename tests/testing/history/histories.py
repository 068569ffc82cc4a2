"""Helpers to write histories, to generate random ones, and to check them by brute force."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import Any

from raftify.testing.history import FifoQueue, History, KeyValue, Model, Operation, Outcome

KV = KeyValue()
QUEUE = FifoQueue()


def ok(client: str, request: Any, output: Any, called: float, returned: float) -> Operation:
    return Operation(client, request, output, called, returned)


def unknown(client: str, request: Any, called: float, returned: float | None = None) -> Operation:
    return Operation(client, request, None, called, returned, Outcome.UNKNOWN)


def failed(client: str, request: Any, called: float, returned: float) -> Operation:
    return Operation(client, request, None, called, returned, Outcome.FAILED)


def brute_force(history: Iterable[Operation], model: Model[Any]) -> bool:
    """Return True if the history is linearizable. Tries all orders of up to seven operations."""
    answered = [each for each in history if each.outcome is Outcome.OK]
    indeterminate = [each for each in history if each.outcome is Outcome.UNKNOWN]
    return any(
        is_linearization(order, model)
        for count in range(len(indeterminate) + 1)
        for chosen in itertools.combinations(indeterminate, count)
        for order in itertools.permutations([*answered, *chosen])
    )


def is_linearization(order: Sequence[Operation], model: Model[Any]) -> bool:
    """Return True if `order` respects all times and the model returns the recorded outputs."""
    for earlier, later in itertools.combinations(order, 2):
        if later.ends < earlier.called:
            return False
    states: dict[Any, Any] = {}
    for each in order:
        part = model.partition_of(each.input)
        states[part], expected = model.apply(states.get(part, model.initial()), each.input)
        if each.outcome is Outcome.OK and not model.agrees(expected, each.output):
            return False
    return True


def key_value_input(random: Random, number: int, keys: int, *, appends: bool) -> Any:
    key = f"key {random.randrange(keys)}"
    guess = random.randrange(max(1, number))
    return random.choice(
        [
            KV.get(key),
            KV.get(key),
            KV.put(key, number),
            KV.append(key, number) if appends else KV.get(key),
            KV.delete(key),
            KV.cas(key, guess, number),
        ]
    )


def queue_input(random: Random, number: int, queues: int) -> Any:
    name = f"queue {random.randrange(queues)}"
    return random.choice([QUEUE.enqueue(name, number), QUEUE.dequeue(name), QUEUE.empty(name)])


def random_history(
    random: Random,
    model: Model[Any],
    *,
    size: int,
    clients: int,
    parts: int,
    unknown_rate: float,
    appends: bool = True,
) -> History:
    """Return a random linearizable history: operation n takes effect at time n + 1.

    Operations of unknown outcome take effect with a probability of 1/2.
    """
    states: dict[Any, Any] = {}
    idle_since = dict.fromkeys(range(clients), 0.0)
    operations = []
    for number in range(size):
        effect_time = number + 1.0
        idle_clients = [client for client, since in idle_since.items() if since < effect_time]
        if not idle_clients:
            continue
        client = random.choice(idle_clients)
        if isinstance(model, FifoQueue):
            request = queue_input(random, number, parts)
        else:
            request = key_value_input(random, number, parts, appends=appends)
        called = random.uniform(max(idle_since[client], effect_time - clients), effect_time)
        is_unknown = random.random() < unknown_rate
        if not is_unknown or random.random() < 0.5:
            part = model.partition_of(request)
            states[part], answer = model.apply(states.get(part, model.initial()), request)
        returned = effect_time + random.random() * clients
        idle_since[client] = returned + 1e-9
        if is_unknown:
            operations.append(unknown(str(client), request, called, returned))
        else:
            operations.append(ok(str(client), request, answer, called, returned))
    return History(operations)


def possibly_invalid_operations(random: Random, model: Model[Any]) -> list[Operation]:
    """Return the operations of a linearizable history with up to two outputs changed at random."""
    operations = list(random_history(random, model, size=6, clients=4, parts=1, unknown_rate=0.35))
    for _ in range(random.randrange(3)):
        index = random.randrange(len(operations))
        if operations[index].outcome is Outcome.OK:
            answer = random.choice([None, True, False, *range(6)])
            operations[index] = replace(operations[index], output=answer)
    return operations


def exponential_history(count: int) -> History:
    """Return a history that requires trying all orders: concurrent appends and an invalid read."""
    writes = [ok(str(number), KV.append("x", (number,)), None, 0, 1) for number in range(count)]
    return History([*writes, ok("r", KV.get("x"), ("never",), 2, 3)])


NOT_LINEARIZABLE: dict[str, list[Operation]] = {
    "a stale read": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("a", KV.put("x", 2), None, 2, 3),
        ok("b", KV.get("x"), 1, 4, 5),
    ],
    "a value disappears after it was read": [
        ok("a", KV.put("x", 1), None, 0, 9),
        ok("b", KV.get("x"), 1, 1, 2),
        ok("c", KV.get("x"), None, 3, 4),
    ],
    "a lost update: both replaced the same value": [
        ok("a", KV.put("x", 0), None, 0, 1),
        ok("a", KV.cas("x", 0, 1), True, 2, 4),
        ok("b", KV.cas("x", 0, 2), True, 2, 4),
    ],
    "split brain: each side reads only its own write": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("b", KV.put("x", 2), None, 0, 1),
        ok("a", KV.get("x"), 1, 2, 3),
        ok("b", KV.get("x"), 2, 2, 3),
        ok("a", KV.get("x"), 1, 4, 5),
    ],
    "an item is dequeued before it is enqueued": [
        ok("a", QUEUE.dequeue("q"), "x", 1, 2),
        ok("b", QUEUE.enqueue("q", "x"), None, 3, 4),
    ],
    "an item is dequeued before it is enqueued, and the queue is empty afterwards": [
        ok("a", QUEUE.dequeue("q"), 5, 2, 3),
        ok("b", QUEUE.empty("q"), True, 2.5, 9),
        ok("a", QUEUE.enqueue("q", 5), None, 5, 9),
    ],
    "a failed write takes effect": [
        failed("a", KV.put("x", 1), 0, 1),
        ok("b", KV.get("x"), 1, 2, 3),
    ],
    "a value that was never written": [ok("b", KV.get("x"), 1, 2, 3)],
    "a value is read before its write is called": [
        ok("b", KV.get("x"), 1, 0, 1),
        unknown("a", KV.put("x", 1), 2),
    ],
    "a write of unknown outcome takes effect twice": [
        unknown("a", KV.put("x", 1), 0),
        ok("b", KV.get("x"), 1, 1, 2),
        ok("b", KV.put("x", 2), None, 3, 4),
        ok("b", KV.get("x"), 1, 5, 6),
    ],
    "an acknowledged append is lost": [
        ok("a", KV.append("x", "p"), None, 0, 1),
        ok("a", KV.append("x", "q"), None, 2, 3),
        ok("b", KV.get("x"), "q", 4, 5),
    ],
    "an append is applied twice": [
        ok("a", KV.append("x", "p"), None, 0, 1),
        ok("b", KV.get("x"), "pp", 4, 5),
    ],
    "two concurrent deletes both return that the key existed": [
        ok("a", KV.put("x", 1), None, 0, 1),
        ok("a", KV.delete("x"), True, 2, 4),
        ok("b", KV.delete("x"), True, 2, 4),
    ],
    # Herlihy and Wing 1990, figure 2 (b) and (d)
    "Herlihy and Wing: H2, not first in, first out": [
        ok("A", QUEUE.enqueue("q", "x"), None, 0, 1),
        ok("B", QUEUE.enqueue("q", "y"), None, 2, 3),
        ok("A", QUEUE.dequeue("q"), "y", 4, 5),
    ],
    "Herlihy and Wing: H4, one item is dequeued twice": [
        ok("A", QUEUE.enqueue("q", "x"), None, 0, 2),
        ok("B", QUEUE.enqueue("q", "y"), None, 1, 3),
        ok("A", QUEUE.dequeue("q"), "y", 4, 6),
        ok("C", QUEUE.dequeue("q"), "y", 5, 7),
    ],
    "an item is lost": [
        ok("a", QUEUE.enqueue("q", 1), None, 0, 1),
        ok("b", QUEUE.dequeue("q"), None, 2, 3),
    ],
    "a dequeue of unknown outcome removes two items": [
        ok("a", QUEUE.enqueue("q", 1), None, 0, 1),
        ok("a", QUEUE.enqueue("q", 2), None, 2, 3),
        ok("a", QUEUE.enqueue("q", 3), None, 4, 5),
        unknown("b", QUEUE.dequeue("q"), 6),
        ok("a", QUEUE.dequeue("q"), 3, 7, 8),
    ],
}
