"""An attribute that `__post_init__` sets, and that is no field, must be equal on all members."""

import threading
import uuid
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime

import pytest

from raftify import AbstractLogEntry, ConfigError


@dataclass
class Line:
    def __post_init__(self):
        self.id = uuid.uuid4().hex


@dataclass
class Note:
    text: str


def entry_class(hint, create):
    namespace = {"__post_init__": lambda entry: setattr(entry, "extra", create(entry))}
    return make_dataclass("Order", [("item", hint)], bases=(AbstractLogEntry,), namespace=namespace)


ITEMS = pytest.mark.parametrize(("hint", "item"), [(str, "a"), (Line | Note, Note("a"))])


@ITEMS
@pytest.mark.parametrize("create", [lambda _: uuid.uuid4(), lambda _: datetime.now(UTC)])
def test_a_volatile_attribute_is_refused(hint, item, create):
    with pytest.raises(ConfigError, match=r"Order\.extra"):
        entry_class(hint, create)(item).encode()


def test_a_volatile_attribute_of_a_nested_record_is_refused():
    @dataclass
    class Order(AbstractLogEntry):
        lines: list[Line]

    with pytest.raises(ConfigError, match=r"Line\.id"):
        Order([Line()]).encode()


@ITEMS
@pytest.mark.parametrize(
    "create", [lambda entry: repr(entry.item), lambda _: threading.Lock(), lambda _: float("nan")]
)
def test_a_derived_value_and_an_object_without_data_are_allowed(hint, item, create):
    kind = entry_class(hint, create)
    entry = kind(item)
    entry.extra = "the caller has changed it"
    assert kind.decode(entry.encode()).item == item
