"""An idempotency key compares the values of the arguments, and not their bytes."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from contextvars import ContextVar
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pydantic
import pytest

from addons.objects.tests.support.stepper import Notes, Stepper
from addons.objects.tests.support.values.samples import BERLIN, Account, Color, Debt
from raftify_objects import command
from raftify_objects.errors import KeyReused

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
TWICE = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN)
EAST = timezone(timedelta(hours=1))
ID = uuid4()
USER = ContextVar[str]("user")


def standard_items() -> list[str]:
    return sorted({"bag"})


class Payment(pydantic.BaseModel, use_enum_values=True):
    amount: Decimal = Decimal(1)
    at: datetime = NOON
    color: Color = Color.RED
    id: UUID = pydantic.Field(default_factory=uuid4)
    items: list[str] = pydantic.Field(default_factory=standard_items)
    details: Any = None


def is_repetition(hint: Any, first: object, second: object) -> bool:
    def pay(self: Notes, value: Any) -> int:
        return self.note("pay")

    pay.__annotations__["value"] = hint
    kind: Any = type("Payments", (Notes,), {"pay": command(pay)})
    leader = Stepper(kind)
    assert leader.call(kind.pay, first, key="k") == 1
    try:
        assert leader.call(kind.pay, value=second, key="k") == 1
    except KeyReused:
        return False
    return True


@pytest.mark.parametrize(
    ("hint", "first", "second"),
    [
        (float, 10, 10.0),
        (float, 0.0, -0.0),
        (Decimal, Decimal("10.0"), Decimal("10.00")),
        (Decimal, Decimal("0.1"), Decimal("0.10")),
        (Any, 10**400, Decimal("1E+400")),
        (Any, math.nan, Decimal("sNaN")),
        (Any, {"a": {2, 10}, 1: b""}, {1.0: bytearray(), "a": frozenset([2.0, 10])}),
        (datetime, NOON, NOON.astimezone(BERLIN)),
        (time, time(12, tzinfo=UTC), time(13, tzinfo=EAST)),
        (set[Decimal], {Decimal("1E+1"), Decimal(200)}, {Decimal("10.00"), Decimal(200)}),
        (AbstractSet[int] | None, {1}, frozenset([1])),
        (dict[tuple[int, int], float], {(1, 2): 1, (0, 0): 2}, {(0, 0): 2.0, (1, 2): 1}),
        (pydantic.ByteSize, pydantic.ByteSize(5), 5),
        (pydantic.ByteSize | Path, pydantic.ByteSize(5), 5),
        (Payment, Payment(id=ID), Payment(id=ID, items=["bag"])),
        (Any, {"a": (1, (2,))}, {"a": [1, [2]]}),
        (Sequence[int], (1, 2), [1, 2]),
    ],
    ids=lambda part: f"{part!s:.20}",
)
def test_equal_values_are_a_repetition(hint: Any, first: object, second: object) -> None:
    assert is_repetition(hint, first, second)


@pytest.mark.parametrize(
    ("hint", "first", "second"),
    [
        (float, 2**53, 2**53 + 1),
        (Any, 0.1, Decimal("0.1")),
        (Decimal, Decimal("0.1"), Decimal("0.01")),
        (Decimal, Decimal("0.1"), Decimal("-0.1")),
        (Decimal, Decimal(f"1.{'0' * 40}1"), Decimal(f"1.{'0' * 40}2")),
        (Decimal, Decimal("1E+400"), Decimal("Infinity")),
        (Any, 1, True),
        (Any, "1", 1),
        (Any, [1, 2], (2, 1)),
        (datetime, NOON, NOON.replace(tzinfo=None)),
        (datetime, NOON, NOON.replace(tzinfo=BERLIN)),
        (datetime, TWICE, TWICE.replace(fold=1)),
        (time, time(9), time(9, tzinfo=BERLIN)),
        (list[int], [1, 2], [2, 1]),
        (OrderedDict[str, int], OrderedDict(a=1, b=2), OrderedDict(b=2, a=1)),
        (Account | Debt, Account(1), Debt(1)),
        (pydantic.SecretStr, pydantic.SecretStr("a"), pydantic.SecretStr("b")),
        # In a class, the key 1 lists the fields that have their default.
        (Any, {1: ["a"], "a": 5}, {1: ["a"], "a": 6}),
        (Payment, Payment(id=uuid4()), Payment(id=uuid4())),
        (Payment, Payment(), Payment()),
        (Payment, Payment(id=ID), Payment(id=ID, amount=Decimal(2))),
    ],
    ids=lambda part: type(part).__name__,
)
def test_different_values_are_no_repetition(hint: Any, first: object, second: object) -> None:
    assert not is_repetition(hint, first, second)


def test_a_model_after_a_round_trip_through_json_is_a_repetition() -> None:
    changed = Payment(amount=Decimal("1E+1"), at=NOON.astimezone(BERLIN), details={"a": (1, 2)})
    for payment in Payment(), changed:
        parsed = Payment.model_validate_json(payment.model_dump_json())
        assert is_repetition(Payment, payment, parsed)


def test_a_change_of_a_generated_list_is_no_repetition() -> None:
    changed = Payment(id=ID)
    changed.items.append("tea")
    assert not is_repetition(Payment, Payment(id=ID), changed)


def current_user() -> str:
    return USER.get()


class Purchase(pydantic.BaseModel):
    user: str = pydantic.Field(default_factory=current_user)


def test_a_value_from_a_default_factory_counts() -> None:
    def purchase_of(user: str) -> Purchase:
        USER.set(user)
        return Purchase()

    assert is_repetition(Purchase, purchase_of("ann"), purchase_of("ann"))
    assert not is_repetition(Purchase, purchase_of("ann"), purchase_of("bob"))


class Transfer(pydantic.BaseModel):
    amount: int


def test_a_required_field_counts_although_it_is_not_in_model_fields_set() -> None:
    small, large = (Transfer.model_construct(set(), amount=amount) for amount in (5, 500))
    assert not is_repetition(Transfer, small, large)


class Fees(Notes):
    @command
    def pay(self, amount: int, fee: Decimal = Decimal(0)) -> int:
        return self.note("pay")


def test_a_default_can_be_written_out_and_the_error_advises_to_keep_the_key() -> None:
    leader = Stepper(Fees)
    assert leader.call(Fees.pay, 5, key="k") == 1
    for fee in Decimal(0), Decimal("0.00"):
        assert leader.call(Fees.pay, fee=fee, amount=5, key="k") == 1
    with pytest.raises(KeyReused, match=r"which has run.* keep the key.*default_factory"):
        leader.call(Fees.pay, 5, Decimal(1), key="k")
