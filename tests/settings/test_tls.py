"""`TlsConfig`, and the messages about invalid settings and files."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, TlsConfig
from raftify.errors import ConfigError
from raftify.transport.connection.tls import files_of
from tests.support.certificates import DAY, HOST, Authority


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    made = Authority(tmp_path / "certificates")
    made.issue("node", HOST, "node-1.raft")
    return made


def problems_of(authority: Authority, **settings: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        Config(tls=authority.tls("node", **settings))
    return str(caught.value)


def test_load_from_file_and_environment(authority: Authority, tmp_path: Path) -> None:
    path = tmp_path / "raftify.toml"
    path.write_text(
        f"""
        [tls]
        ca_cert = "{authority.ca_cert}"
        cert = "{authority.cert("node")}"
        key = "{authority.key("node")}"
        node_name = "{{name}}.raft"
        admin_names = ["operator.raft", "second.raft"]
        """
    )
    expected = TlsConfig(
        ca_cert=str(authority.ca_cert),
        cert=str(authority.cert("node")),
        key=str(authority.key("node")),
        node_name="{name}.raft",
        admin_names=("operator.raft", "second.raft"),
    )
    assert Config.load(path, environment={}).tls == expected
    fewer = Config.load(path, environment={"RAFTIFY_TLS__ADMIN_NAMES": "a.raft, b.raft"}).tls
    assert fewer is not None
    assert fewer.admin_names == ("a.raft", "b.raft")
    none = Config.load(path, environment={"RAFTIFY_TLS__ADMIN_NAMES": ""}).tls
    assert none is not None
    assert none.admin_names == ()
    variables = {
        "RAFTIFY_TLS__CA_CERT": str(authority.ca_cert),
        "RAFTIFY_TLS__REQUIRE_CLIENT_CERT": "no",
    }
    loaded = Config.load(environment=variables).tls
    assert loaded == TlsConfig(ca_cert=str(authority.ca_cert), require_client_cert=False)
    assert Config.load(environment={}).tls is None


def test_problems_are_reported_with_those_of_other_settings(tmp_path: Path) -> None:
    path = tmp_path / "raftify.toml"
    path.write_text(
        'tick_interval = 0\n[tls]\nca_cert = "no.pem"\ncert = "none.pem"\nkee = "x"\n'
        "admin_names = [1]\n"
    )
    with pytest.raises(ConfigError) as caught:
        Config.load(path, environment={})
    text = str(caught.value)
    assert "admin_names must be a list of strings" in text
    assert "tick_interval must be above 0" in text
    assert "tls: unknown setting 'kee'" in text
    assert "tls: cert and key must be given together" in text
    assert f"tls: cannot read ca_cert {Path.cwd() / 'no.pem'}" in text


def test_unreadable_files(authority: Authority, tmp_path: Path) -> None:
    text = problems_of(authority, ca_cert=tmp_path / "ca", cert=tmp_path, key=tmp_path / "key")
    assert f"tls: cannot read ca_cert {tmp_path / 'ca'}: No such file" in text
    assert f"tls: cannot read cert {tmp_path}: Is a directory" in text
    assert f"tls: cannot read key {tmp_path / 'key'}: No such file" in text


@pytest.mark.slow
def test_files_in_another_format(authority: Authority, tmp_path: Path) -> None:
    der = tmp_path / "cert.der"
    der.write_bytes(b"0\x82\x01\xff")
    text = problems_of(
        authority, ca_cert=der, cert=authority.key("node"), key=authority.cert("node")
    )
    assert f"ca_cert {der} contains no certificate in PEM format" in text
    assert f"cert {authority.key('node')} contains no certificate" in text
    assert f"key {authority.cert('node')} contains no private key" in text


def test_corrupted_files(authority: Authority, tmp_path: Path) -> None:
    cut = tmp_path / "cut.pem"
    cut.write_bytes(authority.cert("node").read_bytes()[:200])
    assert f"ca_cert {cut} cannot be read as a certificate" in problems_of(authority, ca_cert=cut)
    assert f"cert {cut} and key" in problems_of(authority, cert=cut)


def test_encrypted_key_is_rejected_without_a_prompt(authority: Authority, tmp_path: Path) -> None:
    key = tmp_path / "encrypted.key"
    key.write_text("-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END\n")
    assert f"key {key} is encrypted" in problems_of(authority, key=key)


def test_key_of_another_certificate(authority: Authority) -> None:
    authority.issue("other", HOST)
    text = problems_of(authority, key=authority.key("other"))
    assert "is not the key of cert" in text


def test_certificate_of_another_ca(authority: Authority, tmp_path: Path) -> None:
    other = Authority(tmp_path / "other")
    text = problems_of(authority, ca_cert=other.ca_cert)
    assert f"with ca_cert {other.ca_cert} failed: unable to get local issuer" in text


def test_expired_certificate(authority: Authority) -> None:
    """An earlier result for the same paths must not hide it."""
    assert authority.tls("node").problems() == []
    authority.issue("node", HOST, valid=-DAY)
    assert "certificate has expired" in problems_of(authority)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"ca_cert": ""}, "ca_cert must be the path"),
        ({"ca_cert": "/a\0b"}, "ca_cert '/a\\x00b' is not a valid path"),
        ({"ca_cert": 5}, "ca_cert must be a path, not 5"),
        ({"cert": None}, "cert and key must be given together"),
        (
            {"cert": None, "key": None},
            "cert and key must be given, unless require_client_cert is off",
        ),
        ({"require_client_cert": "yes"}, "require_client_cert must be true or false"),
        ({"server_name_override": "no name"}, "server_name_override must be a DNS name"),
        ({"server_name_override": 7}, "server_name_override must be a DNS name"),
        ({"node_name": "node.raft"}, "node_name must be a DNS name with {name}"),
        ({"node_name": "{name}.{name}"}, "node_name must be a DNS name with {name}"),
        ({"node_name": "node {name}"}, "node_name must be like"),
        (
            {"node_name": f"{'n' * 63}{{name}}"},
            "node_name must be like",
        ),
        ({"node_name": "node-{node_id}"}, "node_name must be a DNS name with {name}"),
        ({"client_names": ("a.*",)}, "client_names must contain DNS names"),
        ({"node_name": 3}, "node_name must be a DNS name with {name}"),
        (
            {"node_name": "node-{name}", "require_client_cert": False},
            "node_name requires require_client_cert",
        ),
        ({"admin_names": [7]}, "admin_names must contain DNS names"),
        ({"admin_names": "operator"}, "admin_names must be a list of DNS names"),
        ({"admin_names": ("op erator",)}, "admin_names must contain DNS names, not 'op erator'"),
        ({"admin_names": (7,)}, "admin_names must contain DNS names, not 7"),
        ({"admin_names": ("operator",)}, "admin_names requires node_name"),
    ],
)
def test_invalid_settings(authority: Authority, settings: dict[str, Any], problem: str) -> None:
    assert f"tls: {problem}" in problems_of(authority, **settings)


def test_tls_of_another_type() -> None:
    with pytest.raises(ConfigError, match="tls must be a TlsConfig, not bool"):
        Config(tls=True)  # type: ignore[arg-type]  # invalid on purpose


def test_certificate_must_contain_the_name_of_the_node(authority: Authority) -> None:
    settings = authority.tls("node", node_name="{name}.raft")
    assert settings.problems() == settings.problems_for_node() == []
    assert settings.machine_name() == "node-1"
    (fault,) = authority.tls("node", node_name="{name}.other").problems_for_node()
    assert "exactly one DNS name of the form '{name}.other'" in fault
    assert fault.endswith("its DNS names are: node-1.raft")


@pytest.mark.parametrize("setting", ["key", "cert", "ca_cert", "crl", "directory"])
def test_private_keys_appear_in_no_text(authority: Authority, setting: str) -> None:
    """Also if the content of the file is given instead of its path."""
    key = authority.key("node").read_text()
    body, encoded = "".join(key.splitlines()[1:-1]), base64.b64encode(key.encode()).decode()
    texts = [repr(files_of(authority.tls("node")).current())]
    for value in (key, key.encode(), Path(key), body, encoded):
        tls = authority.tls("node", **{setting: value})
        with pytest.raises(ConfigError, match="not its content") as given:
            Config(tls=tls)
        with pytest.raises(ConfigError) as loaded:
            Config.load(environment={f"RAFTIFY_TLS__{setting.upper()}": key})
        texts += [repr(tls), str(given.value), str(loaded.value)]
    assert not [text for text in texts if body[12:24] in text or encoded[60:72] in text]


@pytest.mark.parametrize("setting", ["admin_names", "client_names", "read_only_names"])
def test_the_names_of_a_role_can_be_a_list(authority, setting):
    given, expected = (
        Config(tls=authority.tls("node", node_name="{name}.raft", **{setting: kind(["a.app"])}))
        for kind in (list, tuple)
    )
    assert given.tls == expected.tls


def test_the_common_name_of_the_nodes_names_no_machine(authority):
    tls = authority.tls("node", node_name="{name}.raft", server_name_override="node-1.raft")
    (fault,) = tls.problems_for_node()
    assert "server_name_override" in fault
