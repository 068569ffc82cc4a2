"""`Config.load`, and the messages about invalid settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify import Config, InitialRole, Peer, Peers, RaftConfig
from raftify.core import ReadOnlyOption
from raftify.errors import ConfigError, StorageError
from raftify.settings.config import with_environment
from raftify.settings.tls import generate_secret
from raftify.storage.lmdb import LmdbStorage

FILE = """
cluster_id = "orders"
tick_interval = 0.05
snapshot_interval = 60          # whole numbers are accepted for times
log_dir = "/var/lib/orders"

[raft_config]
election_tick = 20
heartbeat_tick = 2
batch_append = true
read_only_option = "safe"

[[initial_peers]]
node_id = 1
address = "10.0.0.1:60061"
role = "leader"

[[initial_peers]]
node_id = 2
address = "10.0.0.2:60061"
metadata = "rack 7"

[[initial_peers]]
node_id = 3
address = "10.0.0.3:60061"
role = "learner"
"""


def write_file(directory: Path, text: str) -> Path:
    path = directory / "raftify.toml"
    path.write_text(text)
    return path


def test_file(tmp_path: Path) -> None:
    config = Config.load(write_file(tmp_path, FILE), environment={})
    assert config == Config(
        cluster_id="orders",
        tick_interval=0.05,
        snapshot_interval=60.0,
        log_dir="/var/lib/orders",
        raft_config=RaftConfig(
            election_tick=20,
            heartbeat_tick=2,
            batch_append=True,
            read_only_option=ReadOnlyOption.SAFE,
        ),
        initial_peers=Peers(
            [
                Peer(1, "10.0.0.1:60061", initial_role=InitialRole.LEADER),
                Peer(2, "10.0.0.2:60061", metadata=b"rack 7"),
                Peer(3, "10.0.0.3:60061", initial_role=InitialRole.LEARNER),
            ]
        ),
    )


def test_variables_of_kubernetes_services_are_ignored() -> None:
    links = {
        "RAFTIFY_SERVICE_HOST": "10.0.0.7",
        "RAFTIFY_SERVICE_PORT": "60061",
        "RAFTIFY_SERVICE_PORT_GRPC": "60061",
        "RAFTIFY_PORT": "tcp://10.0.0.7:60061",
        "RAFTIFY_PORT_60061_TCP": "tcp://10.0.0.7:60061",
        "RAFTIFY_PORT_60061_TCP_PROTO": "tcp",
        "RAFTIFY_PORT_60061_TCP_PORT": "60061",
        "RAFTIFY_PORT_60061_TCP_ADDR": "10.0.0.7",
    }
    assert Config.load(environment=links) == Config()
    with pytest.raises(ConfigError, match="service_hosts"):
        Config.load(environment={"RAFTIFY_SERVICE_HOSTS": "10.0.0.7"})


@pytest.mark.parametrize("service", ["METRICS", "TLS", "SECRET", "A__B", "WEB_SERVICE", "PORT_1"])
def test_a_service_can_have_any_name_with_the_prefix(service: str) -> None:
    ends = ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT", "PORT_80_TCP_ADDR")
    links = {f"RAFTIFY_{service}_{end}": "80" for end in ends}
    assert Config.load(environment={**links, "RAFTIFY_CLUSTER_ID": "a"}) == Config(cluster_id="a")
    with pytest.raises(ConfigError, match="http_port"):  # there is no such Service
        Config.load(environment={**links, "RAFTIFY_HTTP_PORT": "80"})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_file_of_another_editor(tmp_path: Path, encoding: str, newline: str) -> None:
    expected = Config.load(path := write_file(tmp_path, FILE), environment={})
    path.write_text(FILE.strip(), encoding, newline=newline)
    assert Config.load(path, environment={}) == expected


def test_a_file_in_utf16_is_refused_with_that_cause(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_text(FILE, "utf-16")
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        Config.load(path, environment={})
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        Config.load(environment={"RAFTIFY_SECRET_FILE": str(path)})


@pytest.mark.parametrize("end", ["\r", "\n", " "])
def test_white_space_after_a_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    secret = generate_secret()
    (tmp_path / "secret").write_text(secret)
    variables = {
        "CLUSTER_ID": "shop",
        "INSECURE": "false",
        "LOG_DIR": tmp_path,
        "SNAPSHOT_ENTRIES": "",
        "RAFT_CONFIG__READ_ONLY_OPTION": "safe",
        "SECRET": "",
        "SECRET_FILE": tmp_path / "secret",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"RAFTIFY_{name}", f"{value}{end}")
    assert Config.load() == Config(cluster_id="shop", log_dir=tmp_path, secret=secret)
    assert with_environment(Config()) == Config(secret=secret)
    assert Config(secret=f"\ufeff{secret}{end}") == Config(secret=secret)


def test_environment_takes_precedence_over_the_file(tmp_path: Path) -> None:
    environment = {
        "RAFTIFY_TICK_INTERVAL": "0.2",
        "RAFTIFY_LMDB_MAP_SIZE": "1_000_000",
        "RAFTIFY_RAFT_CONFIG__ELECTION_TICK": "30",
        "RAFTIFY_RAFT_CONFIG__PRE_VOTE": "on",
        "RAFTIFY_INITIAL_PEERS": "1=a:60061, 2=b:60061/learner",
        "TICK_INTERVAL": "7",
    }
    config = Config.load(write_file(tmp_path, FILE), environment=environment)
    assert config.tick_interval == 0.2
    assert config.lmdb_map_size == 1_000_000
    assert config.raft_config.election_tick == 30
    assert config.raft_config.heartbeat_tick == 2  # from the file
    assert config.raft_config.pre_vote
    assert config.cluster_id == "orders"
    learner = Peer(2, "b:60061", initial_role=InitialRole.LEARNER)
    assert config.initial_peers == Peers([Peer(1, "a:60061"), learner])
    assert Config.load(environment={"RAFTIFY_INITIAL_PEERS": ""}) == Config()


def test_the_default_environment_is_that_of_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", "mine")
    assert Config.load().cluster_id == "mine"
    assert Config.load(environment={}).cluster_id == "default"


def test_all_problems_are_reported_together(tmp_path: Path) -> None:
    path = write_file(
        tmp_path,
        'tick = 1\ntick_interval = "soon"\nlmdb_map_size = -1\ncluster_id = " "\n'
        "[raft_config]\nelection_ticks = 3\npre_vote = 1\n[[initial_peers]]\nnode_id = 1\n",
    )
    with pytest.raises(ConfigError) as caught:
        Config.load(path, environment={"RAFTIFY_SHUTDOWN_TIMEOUT": "never"})
    text = str(caught.value)
    for part in (
        "unknown setting 'tick'; valid settings: bootstrap_from",
        "tick_interval must be a number, not 'soon'",
        "lmdb_map_size must be above 0, not -1",
        "cluster_id must be a non-empty string",
        "raft_config: unknown setting 'election_ticks'",
        "raft_config: pre_vote must be true or false, not 1",
        "initial_peers: a peer has no address",
        "shutdown_timeout must be a number, not 'never'",
    ):
        assert part in text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("initial_peers = 7", "must be a list of tables with node_id"),
        (
            '[[initial_peers]]\nnode_id = 1\naddress = "a:1"\nport = 2',
            "unknown key 'port' of a peer",
        ),
        ('[[initial_peers]]\nnode_id = "1"\naddress = "a:1"', "a node id must be a whole number"),
        ('[[initial_peers]]\nnode_id = 1\naddress = "a"', "invalid address"),
        ('[[initial_peers]]\nnode_id = 1\naddress = "a:1"\nrole = "king"', "one of voter, learner"),
        ("raft_config = 3", "raft_config must be a table of settings"),
        ('[raft_config]\nread_only_option = "quick"', "must be one of safe, lease_based"),
        ("lmdb_map_size = 1.5", "lmdb_map_size must be a whole number, not 1.5"),
        ("lmdb_map_size = true", "lmdb_map_size must be a whole number, not True"),
        ("tick_interval = [1]", "tick_interval must be a number"),
        ("[raft_config]\nelection_tick = 1", "election_tick must be greater than heartbeat_tick"),
        ('[raft_config]\nread_only_option = "lease_based"', "read_only_option"),
        ("[raft_config]\nmax_apply_unpersisted_log_limit = 9", "no effect.*transfers its leader"),
        ("[raft_config]\ndisable_proposal_forwarding = true", "forwarding has no effect"),
        ("[raft_config]\npre_vote = false", "always has pre_vote"),
        ("[raft_config]\ncheck_quorum = false", "always has check_quorum"),
        ("[raft_config]\napplied = 5", "applied has no effect"),
        ("a = ", "is not valid TOML"),
    ],
)
def test_invalid_file(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Config.load(write_file(tmp_path, text), environment={})


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("INITIAL_PEERS", "a:60061", "write it as '1=host:port'"),
        ("INITIAL_PEERS", "1=a:60061/king", "the role of a peer must be one of"),
        ("RAFT_CONFIG__PRE_VOTE", "perhaps", "must be true or false"),
        ("RAFT_CONFIG", "{}", "raft_config must be a table"),
        ("LMDB_MAP_SIZE", "1e6", "must be a whole number"),
        ("TICK_INTERVAL", "nan", "tick_interval must be finite"),
        ("", "x", "unknown setting"),
    ],
)
def test_invalid_variable(variable: str, value: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Config.load(environment={f"RAFTIFY_{variable}": value})


def test_missing_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot read .*nowhere.toml: No such file"):
        Config.load(tmp_path / "nowhere.toml")


def test_validate_after_a_change() -> None:
    config = Config()
    config.tick_interval = 0
    config.snapshot_entries = -1
    with pytest.raises(ConfigError) as caught:
        config.validate()
    assert "tick_interval" in str(caught.value)
    assert "snapshot_entries" in str(caught.value)


def test_paths_are_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    config = Config(log_dir="data/log", bootstrap_from_snapshot=Path("old"))
    config.compacted_log_dir = Path("data/archive")
    monkeypatch.chdir("/")
    assert config.log_dir == tmp_path / "data" / "log"
    assert config.bootstrap_from_snapshot == tmp_path / "old"
    assert config.compacted_log_dir == tmp_path / "data" / "archive"


def test_a_deleted_working_directory_affects_only_relative_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "deleted").mkdir()
    monkeypatch.chdir(tmp_path / "deleted")
    (tmp_path / "deleted").rmdir()
    LmdbStorage.create(tmp_path / "log", Config()).close()
    with pytest.raises(StorageError, match="cannot create the directory log"):
        LmdbStorage.create("log")


def test_counts_must_be_whole_numbers() -> None:
    for name in ("max_pending_requests", "learner_max_lag", "snapshot_entries", "max_client_calls"):
        with pytest.raises(ConfigError, match=f"{name} must be a whole number, not 1.5"):
            Config(**{name: 1.5})  # type: ignore[arg-type]  # invalid on purpose


@pytest.mark.parametrize(
    "environment",
    [
        {"RAFTIFY_CLUSTER_ID": "x", "RAFTIFY_CLUSTER_ID__LOG_DIR": "y"},
        {"RAFTIFY_TLS": "", "RAFTIFY_TLS__CERT": "node.pem"},
        {"RAFTIFY_TLS__CERT": "node.pem", "RAFTIFY_tls": "x"},
    ],
)
def test_a_setting_cannot_be_a_value_and_a_table(environment: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="once as a value and once as a table"):
        Config.load(environment=environment)
