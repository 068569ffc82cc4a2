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
