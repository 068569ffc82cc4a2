"""Error messages for invalid histories, and the time base of explanations and diagrams."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from raftify.testing.history import (
    FifoQueue,
    History,
    KeyValue,
    Model,
    Operation,
    check,
)
from raftify.testing.history.diagram import draw
from raftify.testing.history.linearizability import (
    no_failed_writes_applied,
    no_lost_writes,
    no_phantom,
    read_your_writes,
)

KV = KeyValue()
GOOD = Operation("a", KeyValue.put("x", 1), None, 0.0, 1.0)


@pytest.mark.parametrize(
    "function",
    [
        History,
        lambda history: check(history, KV),
        lambda history: check([GOOD], KV, write_order=history),
        no_phantom,
        read_your_writes,
        lambda history: no_lost_writes(history, [], lambda each: each.client),
        lambda history: no_failed_writes_applied(history, [], lambda each: each.client),
    ],
)
@pytest.mark.parametrize("element", [7, ("get", "x"), None])
def test_element_that_is_not_an_operation_is_rejected(
    function: Callable[[Iterable[Any]], object], element: object
) -> None:
    with pytest.raises(
        TypeError, match=r"is not an Operation; pass the result of `Recorder\.history`"
    ):
        function([GOOD, element])


@pytest.mark.parametrize(
    ("model", "operation"),
    [
        (KV, Operation("a", KeyValue.put("x", [1]), None, 0, 1)),
        (KV, Operation("a", KeyValue.get("x"), [1], 0, 1)),
        (KV, Operation("a", KeyValue.get([]), 1, 0, 1)),  # type: ignore[arg-type]  # what is tested
        (FifoQueue(), Operation("a", FifoQueue.enqueue("q", {}), None, 0, 1)),
        (FifoQueue(), Operation("a", FifoQueue.dequeue("q"), {1}, 0, 1)),
    ],
)
def test_unhashable_request_or_output_is_rejected(model: Model[Any], operation: Operation) -> None:
    with pytest.raises(TypeError, match=r"of Operation\(client='a'.* is not hashable; use tuples"):
        check([operation], model)


def test_unhashable_state_is_rejected() -> None:
    class ListModel(Model[Any]):
        def initial(self) -> Any:
            return []

        def apply(self, state: Any, request: Any) -> tuple[Any, Any]:
            return [*state, request], None

    with pytest.raises(TypeError, match=r"\['x'\] of .*ListModel.* is not hashable"):
        check([Operation("a", "x", None, 0, 1)], ListModel())


@pytest.mark.parametrize("session_check", [no_phantom, read_your_writes])
def test_session_check_rejects_unhashable_written_value(
    session_check: Callable[[Iterable[Operation]], object],
) -> None:
    with pytest.raises(TypeError, match="is not hashable"):
        session_check([Operation("a", KeyValue.put("x", [1]), None, 0, 1)])


def test_session_check_rejects_unhashable_read_value() -> None:
    with pytest.raises(TypeError, match="is not hashable"):
        no_phantom([Operation("a", KeyValue.get("x"), [1], 0, 1)])


@pytest.mark.parametrize("request_", [5, (), "x", ("put",), (1, 2), ("fly", "x")])
@pytest.mark.parametrize("model", [KV, FifoQueue()])
def test_unknown_request_is_rejected(model: Model[Any], request_: object) -> None:
    with pytest.raises(ValueError, match=r"^unknown (key-value|queue) request "):
        check([Operation("a", request_, None, 0, 1)], model)


def test_times_are_relative_to_the_first_call() -> None:
    """The first call may belong to another partition than the one that is explained."""
    start = 98_765.0
    history = [
        Operation("c", KeyValue.put("other", 1), None, start, start + 0.25),
        Operation("a", KeyValue.put("x", 1), None, start + 1, start + 2),
        Operation("b", KeyValue.get("x"), None, start + 3, start + 4.5),
    ]
    verdict = check(history, KV)
    text = verdict.explain()
    assert "no valid order includes b: get(x) -> None [3.000000 .. 4.500000]" in text
    assert text.endswith("the first call, which was at 98765.000000 on the clients' clock")
    page = draw(verdict)
    assert "from 3.000000 s to 4.500000 s" in page
    assert page.count("98765") == 2  # once above the picture, once in the explanation
