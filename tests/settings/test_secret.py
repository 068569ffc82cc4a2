"""The format and the sources of the secret, and the refusal of an open port."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from raftify import Config, MemStorage, Raft, TlsConfig, create_client
from raftify.cli.main import EXIT_OK, EXIT_USAGE, main, make_parser
from raftify.cli.options import client_config
from raftify.cli.serve import _load_config
from raftify.errors import ConfigError
from raftify.settings.config import check_protected, with_arguments, with_environment
from raftify.settings.tls import generate_secret
from raftify.testing import MemoryNetwork
from raftify.transport.connection.tls import files_of
from tests.support.machines import Tally

OLD, NEW = str(generate_secret()), str(generate_secret())
LOCAL = "127.0.0.1:7171"
OUTSIDE = "10.0.0.1:7171"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("old").write_text(f"\ufeff {OLD}\r\n", "utf-8")
    Path("both").write_text(f"{NEW}\n{OLD}\n")


@pytest.fixture
def tls() -> TlsConfig:
    assert main(["certs", "init"]) == main(["certs", "issue", "alpha"]) == EXIT_OK
    return TlsConfig(directory="certs/alpha")


def test_the_variables_of_tls_work_without_load(
    tls: TlsConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_TLS__DIRECTORY", "certs/alpha")
    assert with_environment(Config()).tls == tls
    assert with_environment(Config(insecure=True)).tls is None
    monkeypatch.setenv("RAFTIFY_SECRET", OLD)
    assert with_environment(Config()) == Config(secret=OLD)


@pytest.mark.parametrize(
    ("secret", "message"),
    [
        ("correct-horse-battery-staple", "A password is not accepted"),
        (OLD[:-1], "typing error"),
        (OLD + "a", "typing error"),
        (OLD[:20] + ("b" if OLD[20] == "a" else "a") + OLD[21:], "typing error"),
        ([OLD, NEW[:-1]], "number 2 of 2"),
        ([OLD, 7], "a list of strings"),
        (OLD.encode(), "a list of strings"),
        (" ", "is empty"),
    ],
    ids=range(8),
)
def test_only_the_generated_format_is_accepted(secret: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        Config(secret=secret)
    assert not any(text in str(caught.value) for text in (OLD[25:40], NEW[25:40], "horse"))


def test_the_secret_appears_in_no_text() -> None:
    config = Config(secret=OLD)
    assert config.tls is not None
    texts = [repr(x) for x in (config, config.secret, config.tls, files_of(config.tls).current())]
    Path("node.toml").write_text(f'secret = ["{OLD}", 7]')
    for path, environment in (("node.toml", {}), (None, {"RAFTIFY_SECRET_FILE": OLD})):
        with pytest.raises(ConfigError) as caught:
            Config.load(path, environment=environment)
        texts.append(str(caught.value))
    misplaced: Any
    for misplaced in (OLD, TlsConfig(directory=OLD), TlsConfig(ca_cert=OLD)):
        with pytest.raises(ConfigError) as caught:
            Config(tls=misplaced)
        texts.append(str(caught.value))
    assert not [text for text in texts if OLD[15:30] in text or "PRIVATE" in text]


def test_the_derivation_never_changes_and_needs_no_clock() -> None:
    """Another release must arrive at the same authority."""
    tls = Config(secret="raftify_secret_" + "a" * 51 + "gm2d2").tls
    assert tls is not None
    pem = files_of(tls).current()
    authority, own = x509.load_pem_x509_certificates(pem.ca_cert + (pem.cert or b""))
    assert authority.subject.rfc4514_string() == "CN=raftify secret d43a65c2ccdb6cd2"
    for each in (authority, own):
        assert (each.not_valid_before_utc.year, each.not_valid_after_utc.year) == (1970, 9999)


def test_the_command_writes_a_private_file_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["secret"]) == EXIT_OK
    printed = Config(secret=capsys.readouterr().out)
    assert main(["secret", "--output", "new"]) == EXIT_OK
    written = Path("new").read_text()
    assert written.strip() not in capsys.readouterr().out
    assert Config(secret=written) != printed
    assert Path("new").stat().st_mode & 0o777 == 0o600
    assert main(["secret", "--output", "new"]) == EXIT_USAGE
    assert Path("new").read_text() == written


def test_the_program_wins_over_the_environment(
    monkeypatch: pytest.MonkeyPatch, tls: TlsConfig
) -> None:
    monkeypatch.setenv("RAFTIFY_SECRET", f"{NEW},{OLD}")
    monkeypatch.setenv("RAFTIFY_INSECURE", "1")
    assert with_environment(Config()) == Config(secret=[NEW, OLD])
    assert with_environment(Config(secret=OLD)).secret == (OLD,)
    assert with_environment(Config(tls=tls)).tls == tls
    assert with_environment(Config(insecure=True)).tls is None
    assert with_arguments(Config(secret=OLD), NEW) == Config(secret=NEW)
    with pytest.raises(ConfigError, match="secret and tls are both set"):
        create_client(LOCAL, secret=OLD, config=Config(tls=tls))
    monkeypatch.setenv("RAFTIFY_SECRET_FILE", "old")
    with pytest.raises(ConfigError, match="RAFTIFY_SECRET and RAFTIFY_SECRET_FILE are both set"):
        create_client(LOCAL)
    monkeypatch.setenv("RAFTIFY_SECRET", "")
    assert with_environment(Config()).secret == (OLD,)
    monkeypatch.delenv("RAFTIFY_SECRET_FILE")
    assert with_environment(Config()) == Config(insecure=True)


def test_a_secret_that_is_assigned_later_applies() -> None:
    config = Config()
    config.secret = OLD
    assert with_environment(config).tls == Config(secret=OLD).tls


def test_variables_win_over_the_file() -> None:
    Path("node.toml").write_text('secret_file = "both"')
    assert Config.load("node.toml", environment={}).secret == (NEW, OLD)
    assert Config.load("node.toml", environment={"RAFTIFY_SECRET": OLD}).secret == (OLD,)


@pytest.mark.parametrize(
    "command", ["status a:1", "serve store:HashStore --address=a:1 --cluster=a:1 --data-dir=d"]
)
def test_options_win_over_variables(
    command: str, monkeypatch: pytest.MonkeyPatch, tls: TlsConfig
) -> None:
    def config(*options: str) -> Config:
        arguments = make_parser().parse_args([*command.split(), *options])
        return (_load_config if "serve" in command else client_config)(arguments)

    Path("profile.toml").write_text('secret_file = "both"')
    monkeypatch.setenv("RAFTIFY_PROFILE", "profile.toml")
    assert config().secret == (None if "serve" in command else (NEW, OLD))
    monkeypatch.setenv("RAFTIFY_SECRET", NEW)
    assert config().secret == (NEW,)
    assert config("--certs", "certs/alpha").tls == tls
    assert config("--insecure") == Config(insecure=True)
    monkeypatch.setenv("RAFTIFY_TLS__DIRECTORY", "certs/alpha")
    assert config("--secret-file", "old").secret == (OLD,)
    with pytest.raises((ConfigError, SystemExit)):
        config()


async def test_insecure_nodes_and_clients_in_memory_ignore_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTIFY_SECRET", "invalid")
    memory = MemoryNetwork()
    network = memory.network(OUTSIDE)
    raft = Raft.bootstrap(1, OUTSIDE, MemStorage(), Tally(), network=network, insecure=True)
    memory.nodes[OUTSIDE] = raft
    async with raft, create_client(OUTSIDE, network=network, insecure=True) as client:
        assert await client.propose(b"entry") == b"entry:1"


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.9.9.9", "[::1]", "[::ffff:127.0.0.1]", "LocalHost", "localhost."]
)
def test_loopback_needs_no_protection(host: str) -> None:
    assert check_protected(Config(), [f"{host}:1"]) == ""


@pytest.mark.parametrize(
    "host",
    ["0.0.0.0", "0", "0x0", "[::]", "[0::0]", "[::ffff:10.0.0.1]", "127.0.0.1.example", "node1"],
)
def test_other_hosts_need_protection(host: str, tls: TlsConfig) -> None:
    addresses = [LOCAL, f"{host}:1"]
    assert check_protected(Config(secret=OLD), addresses) == ""
    assert check_protected(Config(tls=tls), addresses) == ""
    assert "anyone who reaches" in check_protected(Config(insecure=True), addresses)
    with pytest.raises(ConfigError, match="raftify-cli secret --output"):
        check_protected(Config(), addresses)
    optional = TlsConfig(ca_cert=tls.ca_cert, cert=tls.cert, key=tls.key, require_client_cert=False)
    with pytest.raises(ConfigError, match="Turn require_client_cert on"):
        check_protected(Config(tls=optional), addresses)


@pytest.mark.parametrize("argument", ["address", "listen_address", "peer_address"])
async def test_a_node_refuses_an_open_port_before_it_creates_files(argument: str) -> None:
    options: dict[str, Any] = {"address": LOCAL, "cluster": [LOCAL], "data_dir": "data"}
    options[argument] = "10.0.0.1:7172"
    with pytest.raises(ConfigError, match=r"anyone who reaches 10\.0\.0\.1:7172"):
        async with Raft.open(Tally(), **options):
            pass
    assert "data" not in os.listdir()  # noqa: PTH208


def test_bootstrap_refuses_an_open_port_or_warns(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match="insecure=True"):
        Raft.bootstrap(1, OUTSIDE, MemStorage(), Tally())
    Raft.bootstrap(1, OUTSIDE, MemStorage(), Tally(), insecure=True)
    assert f"insecure: without a secret, anyone who reaches {OUTSIDE}" in caplog.text


def test_a_renewal_keeps_the_hosts(tls: TlsConfig) -> None:
    def issue(*options: str) -> list[str]:
        assert main(["certs", "issue", "alpha", *options]) == EXIT_OK
        certificate = x509.load_pem_x509_certificate(Path(str(tls.cert)).read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(name.value) for name in names if not str(name.value).endswith(".raftify")]

    assert issue("--host=node1", "--host=10.0.0.1") == issue() == ["node1", "10.0.0.1"]
    assert issue("--host=node2") == issue() == ["node2"]


def test_the_secret_issues_no_member_and_revokes_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RAFTIFY_SECRET", OLD)
    assert main(["certs", "issue", "alpha"]) == main(["certs", "revoke", "shop"]) == EXIT_USAGE
    errors = capsys.readouterr().err
    assert "add --role client" in errors
    assert "change the secret" in errors


def test_an_authority_leaves_a_certificate_from_the_secret_alone(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    issue = ["certs", "issue", "shop", "--role=client"]
    assert main([*issue, "--secret-file=old"]) == main([*issue, "--secret-file=both"]) == EXIT_OK
    before = {file: file.read_bytes() for file in Path("certs/shop").iterdir()}
    assert main(["certs", "revoke", "shop"]) == EXIT_USAGE
    assert "change the secret" in capsys.readouterr().err
    for command in ("init", "issue alpha", "revoke alpha"):
        assert main(["certs", *command.split()]) == EXIT_OK
    monkeypatch.setenv("RAFTIFY_SECRET_FILE", "old")
    assert main(issue) == EXIT_USAGE
    assert "has a certificate from a secret" in capsys.readouterr().err
    assert {file: file.read_bytes() for file in before} == before


@pytest.mark.usefixtures("tls")
def test_the_secret_does_not_replace_a_certificate_of_an_authority(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("certs/authority").rename("offline")
    assert main(["certs", "issue", "alpha", "--role=client", "--secret-file=old"]) == EXIT_USAGE
    assert "has a certificate of an authority" in capsys.readouterr().err


@pytest.mark.usefixtures("tls")
def test_an_authority_does_not_replace_the_key_from_another_one(
    capsys: pytest.CaptureFixture[str],
) -> None:
    key = Path("certs/alpha/key.pem").read_bytes()
    Path("certs/authority").rename("offline")
    assert main(["certs", "init"]) == 0
    assert main(["certs", "issue", "alpha"]) == EXIT_USAGE
    assert "of another authority" in capsys.readouterr().err
    assert Path("certs/alpha/key.pem").read_bytes() == key


def test_a_path_in_the_place_of_the_secret_gets_a_hint() -> None:
    with pytest.raises(ConfigError, match=r"is the path of a file.*RAFTIFY_SECRET_FILE") as caught:
        Config(secret="both")
    assert "both" not in str(caught.value)


@pytest.mark.parametrize(
    "command",
    [
        "status a:1 --secret hunter2",
        "--secret hunter2 status",
        "certs issue a --secret=hunter2",
        "secret --out new",
    ],
)
def test_options_have_no_abbreviations_and_a_password_is_not_printed(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(command.split()) == EXIT_USAGE
    assert "hunter2" not in capsys.readouterr().err
