"""`raftify-cli record`, with the transaction of the leader but without a network."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from unittest.mock import AsyncMock
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr, field_validator

from raftify import Index, Locks, State, StoredAs, Table, index
from raftify.cli.main import main
from raftify.errors import UnsupportedCommand, UpgradeRefused
from raftify.objects.leader.corrections.transaction import run_correction
from raftify.objects.prefixes import CORRECTION_PREFIX
from raftify.objects.state.definition import definition_of
from raftify.objects.store.pages import answer_page_query
from raftify.objects.store.records import Changes
from raftify.raft.service import split_request
from tests.support.states import CONTEXT, Site


class Guest(BaseModel):
    email: str
    credit: Annotated[Decimal, Field(ge=0)] = Decimal(0)
    is_banned: bool = False
    level: int = 1
    password: SecretStr | None = None
    seen: datetime | None = None
    notes: Any = None

    @field_validator("email")
    @classmethod
    def has_at(cls, email: str) -> str:
        if "@" not in email:
            raise ValueError("an address needs an @")
        return email


class Hotel(Locks):
    guests: Table[tuple[str, int], Guest]
    by_email: Index[str, tuple[str, int], Guest] = index("guests", lambda g: g.email, unique=True)
    rooms: Annotated[int, Field(ge=1)] = 10


ANN = Guest(
    email="ann@a",
    credit=Decimal("1.50"),
    is_banned=True,
    password=SecretStr("s3cret"),
    seen=datetime(2030, 1, 31, 12, tzinfo=ZoneInfo("Europe/Berlin")),
    notes=(b"\xff", 2**70, 0.1, "\x1b\u2028"),
)
AT_ANN = ("--table=guests", "--at=ann", "--at=1")


class Desk:
    """Runs the commands on a `Site`, for which it also stands as the client."""

    def __init__(self, directory: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.site = Site(Hotel)
        self.site.edit(lambda hotel: hotel.guests.update({("ann", 1): ANN.model_copy()}))
        self._file = directory / "record.json"
        self._capsys = capsys
        self._monkeypatch = monkeypatch
        for module in ("records", "tables"):
            name = f"raftify.cli.objects.{module}.open_client"
            monkeypatch.setattr(name, lambda _: nullcontext(self))

    async def query(self, data: bytes) -> bytes:
        return answer_page_query(self.site.store.reader(), data)

    async def read_index(self) -> None: ...

    async def request(self, data: bytes, timeout: float | None) -> bytes:
        parts = split_request(data.removeprefix(CORRECTION_PREFIX))
        assert parts is not None
        if not parts[0]:
            return (1).to_bytes(8)
        store = self.site.store
        outcome = run_correction(definition_of(self.site.kind), store.reader(), parts[3], CONTEXT)
        store.write(outcome.changes or Changes())
        return outcome.result

    def run(self, action: str, *options: str, code: int = 0) -> str:
        actual = main(["record", action, "node:1", *options])
        out, err = self._capsys.readouterr()
        assert actual == code, out + err
        return str(out + err)

    def get(self, *options: str) -> Any:
        return json.loads(self.run("get", *(options or AT_ANN)))

    def put(self, document: object, *, code: int = 0, yes: bool = True) -> str:
        self._file.write_text(json.dumps(document))
        return self.run("put", str(self._file), *["--yes"] * yes, code=code)

    def answer(self, function: Callable[[], str]) -> None:
        """Let `function` answer the question for a confirmation."""
        stdin = io.StringIO()
        stdin.readline = function  # type: ignore[method-assign,assignment]
        self._monkeypatch.setattr("sys.stdin", stdin)

    def ann(self) -> Any:
        return self.site.read(lambda hotel: hotel.guests.get(("ann", 1)))


@pytest.fixture
def desk(tmp_path: Path, capsys: Any, monkeypatch: pytest.MonkeyPatch) -> Desk:
    return Desk(tmp_path, capsys, monkeypatch)


def changed(document: Any, **fields: object) -> Any:
    return document | {"value": document["value"] | fields}


def marked_lines(output: str) -> list[str]:
    return [line for line in output.splitlines() if line[:1] in "+-"]


def test_one_field_changes_and_all_others_stay(desk: Desk) -> None:
    document = changed(desk.get(), email="ann@b")
    output = desk.put(document)
    assert marked_lines(output) == ['-  "email": "ann@a",', '+  "email": "ann@b",']
    assert "s3cret" not in output
    assert "\x1b" not in output
    expected = ANN.model_copy(update={"email": "ann@b"})
    assert repr(desk.ann()) == repr(expected)
    assert (desk.ann(), desk.ann().model_fields_set) == (expected, ANN.model_fields_set)
    counts = desk.site.read(lambda hotel: [hotel.by_email[e].count() for e in ("ann@a", "ann@b")])
    assert counts == [0, 1]
    # The operator repeats the command, because its answer was lost.
    assert desk.put(document) == 'guests["ann",1] already has this value\n'
    assert "such as a secret" in desk.put(changed(desk.get(), password="new"))
    assert desk.ann().password.get_secret_value() == "new"


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"level": "2"}, r"guests.level: expected an integer"),
        ({"credit": "-1"}, r"guests.credit: the value violates ge=0"),
        ({"email": "ann"}, "an address needs an @"),
        ({"email": "bob@a"}, "by_email"),
        ({"emial": "ann@b"}, "this name is unknown"),
        ({"email": "a" * 600 + "@"}, "bytes"),
        ({"notes": "x" * (3 << 20)}, "exceed 2 MiB"),
    ],
    ids=["type", "limit", "validator", "unique", "name", "long index key", "size"],
)
def test_the_class_checks_the_value_before_the_question(
    desk: Desk, fields: dict[str, object], problem: str
) -> None:
    desk.site.edit(lambda hotel: hotel.guests.update({("bob", 1): Guest(email="bob@a")}))
    before = desk.site.records()
    assert problem in desk.put(changed(desk.get(), **fields), code=1, yes=False)
    assert desk.site.records() == before


class Voucher(BaseModel):
    code: Annotated[str, AfterValidator(str.upper)]
    cents: Annotated[int, AfterValidator(lambda euros: 100 * euros)]
    prefix: str = ""

    def model_post_init(self, _context: object) -> None:
        self.prefix = self.code[0]


class Kiosk(State):
    vouchers: Table[int, Voucher]


def test_a_value_must_have_the_form_that_the_validators_give_it(desk: Desk) -> None:
    desk.site = Site(Kiosk)
    desk.site.edit(lambda kiosk: kiosk.vouchers.update({1: Voucher(code="a1", cents=2)}))
    at = "--table=vouchers", "--at=1"
    document = desk.get(*at)
    for code, problem in (("a2", "code: the class would change it to"), ("B2", "prefix: the")):
        assert f"vouchers.{problem}" in desk.put(changed(document, code=code), code=1)
    inserted = changed(document, code="a2") | {"key": 2, "etag": ""}
    assert 'change it to "A2"' in desk.put(inserted, code=1)
    desk.put(changed(document, code="B2", prefix="B", cents=250))
    assert desk.get(*at)["value"] == {"code": "B2", "cents": 250, "prefix": "B"}
    # The program itself assigns another form, so an operator may do so, too.
    desk.site.edit(lambda kiosk: setattr(kiosk.vouchers[1], "prefix", "used"))
    desk.put(changed(desk.get(*at), prefix="lost"))


def test_an_omitted_field_does_not_get_its_default(desk: Desk) -> None:
    document = desk.get()
    del document["value"]["is_banned"]
    assert "is_banned: the field is omitted" in desk.put(document, code=1)


def test_only_the_record_that_was_shown_is_changed(desk: Desk) -> None:
    def raise_level() -> str:
        desk.site.edit(lambda hotel: setattr(hotel.guests["ann", 1], "level", desk.ann().level + 1))
        return "yes\n"

    first = changed(desk.get(), email="ann@b")
    desk.answer(lambda: "no\n")
    assert "not confirmed" in desk.put(first, code=1, yes=False)
    assert "not confirmed" in desk.run("delete", *AT_ANN, code=1)
    desk.answer(raise_level)
    assert "has changed since it was read" in desk.put(first, code=1, yes=False)
    assert "has changed since it was read" in desk.run("delete", *AT_ANN, code=1)
    assert "has changed since `record get`" in desk.put(first, code=1)
    assert "has changed" in desk.run("delete", *AT_ANN, "--yes", f"--etag={first['etag']}", code=1)
    assert (desk.ann().email, desk.ann().level) == ("ann@a", 3)


@pytest.mark.parametrize(
    ("method", "kind"),
    [("request", UpgradeRefused), ("request", UnsupportedCommand), ("query", UpgradeRefused)],
)
def test_a_refused_release_is_not_taken_for_another_kind_of_cluster(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, method: str, kind: type[Exception]
) -> None:
    document = changed(desk.get(), level=2)
    monkeypatch.setattr(desk, method, AsyncMock(side_effect=kind("no command can run")))
    assert desk.put(document, code=1).endswith("error: no command can run\n")


def test_a_change_of_the_shape_ends_a_correction(desk: Desk) -> None:
    class Resort(Hotel):
        pools: int = 0

    desk.answer(lambda: desk.site.install(Resort) and "yes\n")  # type: ignore[arg-type,return-value]
    error = desk.put(changed(desk.get(), level=2), code=1, yes=False)
    assert "a release has changed the class" in error


def test_a_record_is_inserted_and_deleted(desk: Desk) -> None:
    def counts() -> tuple[int, int]:
        return desk.site.read(lambda hotel: (len(hotel.guests), hotel.by_email["eve@a"].count()))

    eve = {"table": "guests", "key": ["eve", 2], "value": {"email": "eve@a"}}
    assert '+  "level": 1,' in desk.put(eve)
    assert counts() == (2, 1)
    assert "only inserts" in desk.put(eve | {"key": ["ann", 1]}, code=1)
    at_eve = "--table=guests", "--at=eve", "--at=2"
    saved = desk.get(*at_eve)
    assert '-  "email": "eve@a",' in desk.run("delete", *at_eve, "--yes")
    assert counts() == (1, 0)
    assert "does not exist" in desk.run("delete", *at_eve, "--yes", code=1)
    assert 'remove "etag"' in desk.put(saved, code=1)
    hidden = changed(desk.get(), email="x@a") | {"key": ["x", 1], "etag": ""}
    assert "only hide a secret" in desk.put(hidden, code=1)


def test_a_plain_field_is_replaced_but_not_deleted(desk: Desk) -> None:
    document = desk.get("--table=rooms")
    assert "violates ge=1" in desk.put(document | {"value": 0}, code=1)
    assert marked_lines(desk.put(document | {"value": 12})) == ["-10", "+12"]
    assert "cannot be deleted" in desk.run("delete", "--table=rooms", "--yes", code=1)
    assert desk.site.read(lambda hotel: hotel.rooms) == 12


def test_the_records_of_locks_cannot_be_changed(desk: Desk) -> None:
    lock = {"table": "raftify_locks", "key": ["a", 1], "value": {}}
    for document in (lock, desk.get("--table=raftify_lock_search")):
        assert "belongs to raftify" in desk.put(document, code=1)


def test_wrong_arguments(desk: Desk) -> None:
    assert "use guests, " in desk.run("get", "--table=guest", code=2)
    assert "with --at" in desk.run("get", "--table=guests", code=2)
    assert "expected 2 items" in desk.run("get", "--table=guests", "--at=ann", code=2)
    assert "remove --at" in desk.run("get", "--table=rooms", "--at=1", code=2)
    assert "not a document" in desk.put(desk.get()["value"], code=2)
    assert "--yes" in desk.run("put", "-", code=2)


@dataclass
class Bag:
    weight: int


@dataclass
class Traveler:
    name: str
    bags: list[Bag] = field(default_factory=list)


@dataclass
class TaggedBag:
    weight: int
    tag: str = ""


@dataclass
class NewTraveler:
    name: str
    bags: list[TaggedBag] = field(default_factory=list)
    fax: str = ""


class Ferry(State):
    travelers: Table[int, Traveler]


@StoredAs("Ferry")
class NewFerry(State):
    travelers: Table[int, NewTraveler]
    cars: Table[int, str]


def test_the_fields_of_a_newer_release_stay_after_a_rollback(desk: Desk) -> None:
    desk.site = Site(NewFerry)
    traveler = NewTraveler("ann", [TaggedBag(1)], "555")
    desk.site.edit(
        lambda ferry: (ferry.travelers.update({1: traveler}), ferry.cars.update({1: ""}))
    )
    desk.site.install(Ferry)
    document = changed(desk.get("--table=travelers", "--at=1"), name="anne")
    tagged = changed(document, bags=[{"weight": 1, "tag": "red"}])
    assert "only a newer release has `tag`" in desk.put(tagged, code=1)
    desk.put(changed(document, bags=[{"weight": 3}]))
    assert "has no field 'cars'" in desk.run("delete", "--table=cars", "--at=1", "--yes", code=1)
    desk.site.install(NewFerry)
    expected = NewTraveler("anne", [TaggedBag(3)], "555")
    assert desk.site.read(lambda ferry: ferry.travelers[1]) == expected
