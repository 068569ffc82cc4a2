"""A caller and a member have different releases. No object resets a field that it lacks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from typing import Any, NotRequired, TypedDict

import pytest
from pydantic import create_model

from addons.objects.tests.support.stores import CONTEXT, Records
from raftify.errors import OutcomeUnknown, QueryFailed, UnsupportedCommand
from raftify_objects import State, StoredAs, Table, command, query
from raftify_objects.errors import CommandFailed
from raftify_objects.jobs.idempotency import key_header, run_with_key
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import run_command, run_function, run_query
from raftify_objects.store.records import SHAPE, Changes
from raftify_objects.values.display import show_value
from raftify_objects.values.methods import split_call

#: The function that the command `run` passes its arguments to.
_BODY: list[Callable[..., object]] = []


class OldCard(TypedDict):
    name: str


class NewCard(TypedDict):
    name: str
    fax: NotRequired[str]


@dataclass
class OldUser:
    name: str


@dataclass
class NewUser:
    name: str
    fax: str = ""


def release(user: Any, *, has_parameter: bool) -> Any:
    """Return a class whose records are of the class `user`."""

    def run(self: Any, value: Any) -> None:
        _BODY[0](self, value)

    def save(self: Any, value: Any) -> None:
        self.users[1] = value

    def load(self: Any, key: int) -> Any:
        return self.users[key]

    def take(self: Any, key: int) -> Any:
        return self.users.pop(key)

    def old_create(self: Any, name: str) -> None:
        self.users[1] = user(name=name)

    def new_create(self: Any, name: str, fax: str = "") -> None:
        self.users[1] = user(name=name, fax=fax)

    def old_configure(_self: Any) -> None: ...

    def new_configure(self: Any, fax: str = "") -> None:
        self.fax = fax

    run.__annotations__["value"] = user
    save.__annotations__["value"] = user
    load.__annotations__["return"] = user
    take.__annotations__["return"] = user
    team: Any = make_dataclass("Team", [("members", list[user], field(default_factory=list))])
    members = {
        "__annotations__": {
            "users": Table[int, user],
            "archive": Table[str, user],
            "teams": Table[int, team],
            "owner": user | None,
            "fax": str,
        },
        "owner": None,
        "fax": "",
        "USER": user,
        "TEAM": team,
        "run": command(run),
        "save": command(save),
        "take": command(take),
        "load": query(load),
        "create": command(new_create if has_parameter else old_create),
        "configure": command(new_configure if has_parameter else old_configure),
    }
    return type("People", (State,), members)


class Site:
    """The records of the newer of two releases, in which user 1 has a fax number."""

    def __init__(self, old_user: Any = OldUser, new_user: Any = NewUser) -> None:
        self.old = release(old_user, has_parameter=False)
        self.new = StoredAs("People")(release(new_user, has_parameter=True))
        self.member = self.new
        self.records = Records({SHAPE: definition_of(self.new).shape.encode()})
        self.call(self.new, "save", new_user(name="ann", fax="12"))

    def call(
        self, caller: Any, name: str, *args: object, key: str = "", is_job: bool = False
    ) -> Any:
        method = definition_of(caller).commands[name]
        call = method.encode_call(args, {})
        member = definition_of(self.member)
        if key:
            outcome = run_with_key(member, self.records, key_header(key) + call, CONTEXT)
        else:
            outcome = run_command(member, self.records, call, CONTEXT, is_job=is_job)
        self.records.update(outcome.changes or Changes())
        return method.decode_result(outcome.result)

    def run(self, caller: Any, code: str) -> None:
        """Run `code` as a command, in which `s` is the state and `user` is the caller's "bob"."""
        _BODY[:] = [lambda state, user: exec(code, {"s": state, "user": user, "New": NewUser})]
        self.call(caller, "run", caller.USER(name="bob"))

    def load(self, caller: Any, key: int) -> Any:
        method = definition_of(caller).queries["load"]
        call = method.encode_call((key,), {})
        return method.decode_result(
            run_query(definition_of(self.member), self.records, call, CONTEXT)
        )

    def read(self, function: Callable[[Any], Any]) -> Any:
        return run_function(definition_of(self.new), self.records, function, CONTEXT)


CLASSES = pytest.mark.parametrize(
    ("old_user", "new_user"),
    [
        (OldUser, NewUser),
        (OldCard, NewCard),
        (create_model("User", name=str), create_model("User", name=str, fax=(str, ""))),
    ],
    ids=["dataclass", "typed dict", "pydantic"],
)


@CLASSES
def test_an_old_caller_cannot_save_a_record_that_it_has_read(old_user: Any, new_user: Any) -> None:
    site = Site(old_user, new_user)
    before = dict(site.records.data)
    with pytest.raises(UnsupportedCommand, match=r"overwrite `fax` in People.users\[1\]") as raised:
        site.call(site.old, "save", site.load(site.old, 1))
    assert "12" not in str(raised.value)
    assert site.records.data == before


@CLASSES
def test_a_caller_of_the_same_release_can_omit_the_field(old_user: Any, new_user: Any) -> None:
    site = Site(old_user, new_user)
    site.call(site.new, "save", new_user(name="ann"))
    assert site.load(site.new, 1) == new_user(name="ann")
    site.call(site.old, "save", old_user(name="bob"))
    assert site.load(site.new, 1) == new_user(name="bob")


@pytest.mark.parametrize(
    ("before", "code"),
    [
        ("", "s.users[1].fax = user.fax"),
        ("", "user.fax += '3'; s.users[1] = user"),
        ("", "s.save(user)"),
        ("", "try: s.save(user)\nexcept Exception: pass"),
        ("", "del s.users[1]; s.users[1] = user"),
        ("", "s.users.clear(); s.users[1] = user"),
        ("", "s.users.clear(); s.users[2] = user"),
        ("", "s.users.delete_range(0, 2); s.archive['a'] = user"),
        ("", "del s.users[1]; s.users[2] = user"),
        ("", "del s.users[1]; s.archive['a'] = user"),
        ("s.owner = New('ann', '5')", "s.owner = user"),
        ("s.teams[1] = s.TEAM([New('ann', '5'), New('bob')])", "s.teams[1].members = [user]"),
        ("s.users[2] = New('cy', '12')", "s.users[1] = user; s.users[2].name = 'x'"),
    ],
)
def test_each_way_to_a_reset_is_refused(before: str, code: str) -> None:
    site = Site()
    site.run(site.new, before)
    with pytest.raises(UnsupportedCommand, match="would overwrite `fax`"):
        site.run(site.old, code)
    site.run(site.new, code)


@pytest.mark.parametrize(
    "code",
    [
        "s.users[2] = user",
        "s.users[1].name = user.name",
        "user.fax = s.users[1].fax; s.users[1] = user",
        "s.archive['a'] = s.users.pop(1); s.users[1] = user",
        "del s.users[1]",
        "s.users.clear()",
        "s.users[1]; s.archive.clear(); s.owner = user",
    ],
)
def test_an_old_caller_can_do_what_resets_nothing(code: str) -> None:
    site = Site()
    site.run(site.old, code)


def test_an_omitted_parameter_gets_its_default_also_over_a_stored_value() -> None:
    site = Site()
    site.call(site.new, "configure", "34")
    site.call(site.old, "create", "bob")
    site.call(site.old, "configure")
    assert site.read(lambda state: (state.users[1], state.fax)) == (NewUser("bob"), "")


@CLASSES
def test_a_refusal_leaves_the_idempotency_key_unused(old_user: Any, new_user: Any) -> None:
    site = Site(old_user, new_user)
    with pytest.raises(UnsupportedCommand, match="would overwrite `fax`"):
        site.call(site.old, "save", old_user(name="bob"), key="k")
    site.call(site.new, "save", new_user(name="bob"), key="k")
    site.call(site.new, "save", new_user(name="cy", fax="5"))
    site.call(site.old, "save", old_user(name="bob"), key="k")  # a repetition
    assert site.load(site.new, 1) == new_user(name="cy", fax="5")


def test_a_stored_job_runs_with_the_default() -> None:
    site = Site()
    site.call(site.old, "save", OldUser("bob"), is_job=True)
    assert site.load(site.new, 1) == NewUser("bob")


def test_the_absent_keys_of_a_job_are_not_shown() -> None:
    method = definition_of(release(NewCard, has_parameter=True)).commands["save"]
    arguments = split_call(method.encode_call([{"name": "ann"}], {}))[1]
    assert show_value(bytes(arguments)) == {"value": {"name": "ann"}}


@CLASSES
def test_an_old_member_drops_no_argument_of_a_newer_caller(old_user: Any, new_user: Any) -> None:
    site = Site(old_user, new_user)
    site.member = site.old
    with pytest.raises(UnsupportedCommand, match="this release does not have it"):
        site.call(site.new, "save", new_user(name="ann", fax="34"))
    with pytest.raises(UnsupportedCommand, match="has the default for `fax`"):
        site.call(site.new, "save", new_user(name="ann"))
    site.run(site.new, "s.users[2] = user")
    assert site.read(lambda state: dict(state.users)) == {
        1: new_user(name="ann", fax="12"),
        2: new_user(name="bob"),
    }


@CLASSES
def test_a_newer_caller_gets_no_default_for_a_kept_value(old_user: Any, new_user: Any) -> None:
    site = Site(old_user, new_user)
    site.member = site.old
    site.run(site.old, "s.users[2] = user")
    assert site.load(site.old, 1) == old_user(name="ann")
    assert site.load(site.new, 2) == new_user(name="bob")
    with pytest.raises(QueryFailed, match="a record has a value for `fax`"):
        site.load(site.new, 1)
    with pytest.raises(OutcomeUnknown, match="a record has a value for `fax`"):
        site.call(site.new, "take", 1)


def test_a_value_that_the_command_copies_to_another_place_is_not_protected() -> None:
    """The guide says so. Only the name would connect `User.fax` with `People.fax`."""
    site = Site()
    site.run(site.new, "s.fax = '5'")
    site.run(site.old, "s.fax = user.fax")
    assert site.read(lambda state: state.fax) == ""


def test_the_default_of_another_class_does_not_hide_a_reset() -> None:
    """The home gets its default "12" in the same call that would reset the user's "12"."""
    old_home = make_dataclass("Home", [("city", str, "")])
    new_home = make_dataclass("Home", [("city", str, ""), ("fax", str, "12")])
    old = make_dataclass(
        "User", [("name", str), ("home", old_home, field(default_factory=old_home))]
    )
    new = make_dataclass(
        "User",
        [
            ("name", str),
            ("home", new_home, field(default_factory=new_home)),
            ("fax", str, ""),
        ],
    )
    site = Site(old, new)
    with pytest.raises(UnsupportedCommand, match="it would overwrite `fax`"):
        site.call(site.old, "save", old("bob"))


def test_a_newer_caller_gets_no_default_in_an_exception() -> None:
    def with_refusal(user: Any) -> Any:
        taken: Any = type("Taken", (Exception,), {"__annotations__": {"user": user}})

        def register(self: Any, key: int) -> None:
            raise taken(self.users[key])

        members = {"register": command(raises=(taken,))(register), "TAKEN": taken}
        return StoredAs("People")(type("People", (release(user, has_parameter=False),), members))

    old = with_refusal(OldUser)
    new = with_refusal(NewUser)
    site = Site()
    site.run(site.new, "s.users[2] = user")
    site.member = old
    for caller, key, user in ((old, 1, OldUser("ann")), (new, 2, NewUser("bob"))):
        with pytest.raises(caller.TAKEN) as raised:
            site.call(caller, "register", key)
        assert raised.value.args == (user,)
    with pytest.raises(CommandFailed, match="the same release"):
        site.call(new, "register", 1)


class OldPeople(State):
    users: Table[int, OldUser]

    @command
    def edit(self) -> None: ...

    @command
    def save(self, user: OldUser) -> None: ...


def _assigns(self: Any, number: str = "") -> None:
    self.users[1].fax = number


def _branches(self: Any, has_fax: bool = False) -> None:
    self.users[1].fax = "12" if has_fax else ""


def _prints(self: Any, reason: str = "") -> None:
    if reason:
        print(reason)  # noqa: T201 - a use of the parameter that stores nothing
    self.users[1].fax = ""


def _appends(self: Any, fax: str = "3") -> None:
    self.users[1].fax += fax


def _leaves_unchanged(self: Any, fax: str | None = None) -> None:
    if fax is not None:
        self.users[1].fax = fax


@pytest.mark.parametrize(
    ("edit", "fax"),
    [(_assigns, ""), (_branches, ""), (_prints, ""), (_appends, "123"), (_leaves_unchanged, "12")],
)
def test_each_use_of_an_omitted_parameter_works_as_in_python(edit: Any, fax: str) -> None:
    site = Site()
    site.member = type("People", (site.new,), {"edit": command(edit)})
    site.call(OldPeople, "edit")
    assert site.load(site.new, 1) == NewUser("ann", fax)


def test_an_omitted_parameter_does_not_hide_a_missing_field_of_its_name() -> None:
    def save(self: Any, user: NewUser, fax: str = "") -> None:
        self.users[1] = user
        self.fax += fax

    site = Site()
    site.member = type("People", (site.new,), {"save": command(save)})
    with pytest.raises(UnsupportedCommand, match="would overwrite `fax`"):
        site.call(OldPeople, "save", OldUser("bob"))
