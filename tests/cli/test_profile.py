"""The sources of ADDR and of the connection settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify import Config
from raftify.cli.main import main, make_parser


@pytest.fixture
def profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("RAFTIFY_PROFILE")
    path = tmp_path / "raftify/profile.toml"
    path.parent.mkdir()
    path.write_text('address = "a:1,b:1"\ncerts = "admin"\ncluster_id = "bank"')
    return path


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("status --wait 5", {"wait": 5, "cluster_id": "bank"}),
        ("status --cluster-id x:1 --ca-cert ca", {"cluster_id": "x:1", "certs": None}),
        ("status --json c:1", {"addresses": ["c:1"]}),
        ("status c,[::1],d:1", {"addresses": ["c:7171", "[::1]:7171", "d:1"]}),
        ("status 7171", {"addresses": ["7171"]}),
        ("describe node c", {"addresses": ["c:7171"]}),
        ("backup c file", {"addresses": ["c:7171"]}),
        ("backup shop-2027-01-05T14:30:00", {"path": Path("shop-2027-01-05T14:30:00")}),
        ("backup shop-14:30 --timeout 3", {"path": Path("shop-14:30")}),
        ("backup --keep 3 10.0.0.1", {"path": Path("10.0.0.1")}),
        ("backup -- -shop,1", {"path": Path("-shop,1")}),
        ("backup c:1 --json d:1", {"addresses": ["c:1"], "path": Path("d:1")}),
        ("bug-report shop,eu", {"path": Path("shop,eu")}),
        ("member remove rack,1", {"ids": ["rack,1"]}),
        ("survivor c:1", {"logs": [Path("c:1")]}),
        ("survivor c l/x", {"addresses": ["c:7171"], "logs": [Path("l/x")]}),
        ("survivor l/c:1 l/d:1", {"logs": [Path("l/c:1"), Path("l/d:1")]}),
        ("check-restore --history h shop.backup x", {"path": Path("shop.backup")}),
        ("check-restore --history h T14:30:00 x y", {"path": Path("T14:30:00")}),
        ("check-restore --history h c:1 f x", {"addresses": ["c:1"], "path": Path("f")}),
        ("member remove 10.0.0.1 -- x y", {"addresses": ["10.0.0.1:7171"], "ids": ["x", "y"]}),
        ("member promote c,d x", {"addresses": ["c:7171", "d:7171"], "ids": ["x"]}),
        ("member update c x=d", {"addresses": ["c:7171"], "members": [("x", "d:7171")]}),
        ("member update x=d y=e:1", {"members": [("x", "d:7171"), ("y", "e:1")]}),
        ("transfer c x", {"addresses": ["c:7171"], "to": "x"}),
        ("transfer x", {"to": "x"}),
        ("member remove 3 4", {"ids": [3, 4]}),
        ("member remove --timeout 9 --force 3", {"ids": [3], "timeout": 9}),
        ("member remove [::1]:1 --force -- 3", {"addresses": ["[::1]:1"], "ids": [3]}),
        ("member remove node1 --timeout 9", {"ids": ["node1"]}),
        ("member add 4=d:1 5=e:1", {}),
        ("member add-learner 4=d:1", {}),
        ("member block -- alpha", {"names": ["alpha"]}),
        ("member replace --old x --new y", {"old": ["x"], "new": ["y"]}),
        ("member replace --old --new x y", {"old": [], "new": ["x", "y"]}),
        ("member replace --old x y --new z --json c", {"addresses": ["c:7171"]}),
        ("survivor l/x l/y --lost z", {"logs": [Path("l/x"), Path("l/y")]}),
        ("transfer --timeout=3 2", {"to": 2}),
        ("transfer", {"to": None}),
        ("transfer c:1,d:1", {"addresses": ["c:1", "d:1"], "to": None}),
        ("transfer c:1 d:1", {"addresses": ["c:1"], "to": "d:1"}),
        ("transfer c:1 -- d:1", {"addresses": ["c:1"], "to": "d:1"}),
        ("member remove c:1 -- d:1 e:1", {"addresses": ["c:1"], "ids": ["d:1", "e:1"]}),
        ("member change c:1 -- 2 3", {"addresses": ["c:1"]}),
        ("member change c:1,d:1 2 3", {"addresses": ["c:1", "d:1"]}),
        ("member can-stop c:1 -- 2", {"addresses": ["c:1"], "names": ["2"]}),
        ("describe node", {"addresses": ["a:1"]}),
    ],
)
def test_the_address_is_optional(profile: Path, command: str, expected: dict[str, object]) -> None:
    expected = {"addresses": ["a:1", "b:1"], "certs": profile.parent / "admin"} | expected
    parsed = vars(make_parser().parse_args(command.split()))
    assert {key: parsed[key] for key in expected} == expected


def test_the_environment_takes_precedence(profile: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "e:1")
    parsed = make_parser().parse_args(["status"])
    assert (parsed.addresses, parsed.cluster_id) == (["e:1"], "bank")


def test_a_selected_profile_must_agree_with_the_environment(
    profile: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RAFTIFY_PROFILE", str(profile.rename(profile.with_name("other.toml"))))
    assert make_parser().parse_args(["transfer"]).addresses == ["a:1", "b:1"]
    monkeypatch.setenv("RAFTIFY_ADDRESS", "e:1")
    with pytest.raises(SystemExit):
        make_parser().parse_args(["transfer"])
    assert "unset one of them" in capsys.readouterr().err
    assert make_parser().parse_args(["transfer", "c:1", "2"]).cluster_id == "bank"
    assert Config.load() == Config()


@pytest.mark.usefixtures("profile")
@pytest.mark.parametrize("command", ["remove node1 3", "change a b 4=c", "unblock http://a:1 x"])
def test_an_invalid_address_is_not_a_name(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        make_parser().parse_args(["member", *command.split()])
    assert "pass ADDR as host:port" in capsys.readouterr().err


@pytest.mark.usefixtures("profile")
@pytest.mark.parametrize(
    ("command", "subject"),
    [
        ("member change a:1 b:1 c:1", "a member"),
        ("member change a:1 2 3", "a member"),
        ("member change a:1 --retain beta 4=d:1", "a member"),
        ("member can-stop 10.0.0.1 --json 10.0.0.2", "a member"),
        ("member can-stop a:1 2", "a member"),
        ("member remove a:1 b:1", "a member"),
        ("member remove a:1 3", "a member"),
        ("member remove 10.0.0.1 --force beta", "a member"),
        ("member remove -- a:1 3", "a member"),
        ("member promote a:1 3", "a member"),
        ("member demote a:1 3", "a member"),
        ("member block a:1 beta", "a machine"),
        ("member unblock a:1 beta", "a machine"),
        ("member remove a:1", "a member"),
        ("member promote a:1 b:1", "a member"),
        ("member demote a:1 b:1", "a member"),
        ("member block a:1 b:1", "a machine"),
        ("transfer a:1", "the new leader"),
        ("transfer 10.0.0.1 --timeout 3", "the new leader"),
    ],
)
def test_a_name_that_can_be_the_address_is_refused(
    command: str, subject: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        make_parser().parse_args(command.split())
    assert f"can be ADDR or {subject}. If it is" in capsys.readouterr().err


@pytest.mark.usefixtures("profile")
@pytest.mark.parametrize(
    "command",
    [
        "member block a:1 -- beta --cluster-id bank",
        "member remove a:1 -- --force 3",
        "member can-stop a:1,b:1 -- b --wait 5",
    ],
)
def test_an_option_among_the_names_is_refused(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        make_parser().parse_args(command.split())
    assert "put the options before ADDR" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["shop.backup", "shop-14:30"])
def test_a_file_that_can_be_the_address_is_refused(
    profile: Path, name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(profile.parent)
    Path(name).touch()
    command = ["check-restore", "--history", "h"]
    with pytest.raises(SystemExit):
        make_parser().parse_args([*command, name, "x", "y"])
    assert f"write ./{name}" in capsys.readouterr().err
    assert make_parser().parse_args([*command, f"./{name}", "x", "y"]).path == Path(name)


def test_without_a_default_address_the_first_argument_is_the_address() -> None:
    parsed = make_parser().parse_args(["transfer", "a:1"])
    assert (parsed.addresses, parsed.to) == (["a:1"], None)
    assert make_parser().parse_args(["member", "change", "a:1", "2", "3"]).addresses == ["a:1"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "set RAFTIFY_ADDRESS"),
        ("adress = 1", "unknown setting"),
        ("key = 1", "must be a string"),
        ("[", "TOML"),
    ],
)
def test_errors(profile: Path, capsys: pytest.CaptureFixture[str], text: str, message: str) -> None:
    profile.write_text(text)
    assert main(["member", "remove", "3"]) == 2
    assert message in capsys.readouterr().err
    assert main(["status", "--help"]) == 0


def test_the_default_of_certs_is_read_for_each_command(monkeypatch: pytest.MonkeyPatch) -> None:
    for directory in ("first", "second"):
        monkeypatch.setenv("RAFTIFY_TLS__DIRECTORY", directory)
        assert make_parser().parse_args(["status", "a:1"]).certs == Path(directory)
    assert make_parser().parse_args(["status", "a:1", "--certs", "own"]).certs == Path("own")
