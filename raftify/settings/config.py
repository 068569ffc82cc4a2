"""`Config`: all settings of a node, where they come from, and their checks.

The settings are checked when the object is created. One ConfigError names all invalid settings, so
that a user need not correct them one start at a time. Only the checks that compare settings with
each other, and those of `raft_config`, wait until all other settings are valid. A setting of a
wrong type is a part of that error, because it often comes from a file.

Two kinds of settings are changed when they are stored. A relative path becomes absolute, because
the program may change its working directory later. A `secret` is parsed, and sets `tls` to a
`SecretTls`, so that the transport handles a secret like certificates.

Without a secret or client certificates, any program that reaches the port of a node can read, write
and administer the cluster. So a node must not open such a port by accident (decision "One secret").
A class that starts a node or a client passes its `secret` and `insecure` through three steps:

1. `with_arguments` puts the arguments of the call into the `Config`.
2. `with_environment` adds RAFTIFY_SECRET or RAFTIFY_SECRET_FILE, but only if the program has set no
   secret, no certificates and no `insecure`. If it takes no secret from the environment, it reads
   the variables of `tls` under the same condition, and RAFTIFY_INSECURE.
3. For a node, `check_protected` checks the addresses. For example, a node without a secret or
   certificates may use 127.0.0.1:7171. With 10.0.0.1:7171 it gets a ConfigError, or only a warning
   if `insecure` is set. On loopback, `is_private` says whether it refuses other users.

The first two functions never modify their argument, and no function asks a name server.

The list of settings in the manual is generated from the docstring of `Config`.
"""

from __future__ import annotations

import ipaddress
import math
import os
import re
import sys
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import Field, dataclass, field, fields, is_dataclass, replace
from enum import Enum
from functools import cache
from pathlib import Path
from types import UnionType
from typing import Any, Final, Self, Union, cast, get_args, get_origin, get_type_hints

from raftify.core.config import RaftConfig, ReadOnlyOption
from raftify.errors import ConfigError
from raftify.errors.arguments import check_bool, user_path
from raftify.settings.peers import Address, Peer, Peers, parse_role
from raftify.settings.tls import (
    Secret,
    Secrets,
    SecretTls,
    TlsConfig,
    choose_secrets,
    parse_secrets,
)

MIB = 1 << 20
#: Numeric settings that can be 0, usually to turn a feature off. All others must be above 0.
_CAN_BE_ZERO: Final = frozenset(
    [
        "storage_reserve_bytes",
        "entry_cache_bytes",
        "snapshot_entries",
        "snapshot_interval",
        "snapshot_bytes",
        "snapshot_keep_entries",
        "state_check_interval",
        "learner_max_lag",
        "max_connections",
        "compacted_log_size_threshold",
    ]
)
#: Settings that are stored as absolute paths.
_PATHS: Final = ("log_dir", "compacted_log_dir", "bootstrap_from_snapshot")
#: The absolute paths that the defaults have had. A program can change its working directory after
#: it has created a `Config`, and the paths in it must still count as defaults.
_default_paths: Final[set[tuple[str, object]]] = set()
#: Options of the core that a node cannot use, with the reason.
_ONLY_FOR_CORE: Final = {
    "applied": "the node finds the applied index itself",
    "disable_proposal_forwarding": "a node always forwards calls; `propose(term=...)` prevents it",
    "max_apply_unpersisted_log_limit": (
        "a node applies only entries that are on its disk. A leader with a slow disk transfers its "
        "leadership automatically"
    ),
}
#: Options of the core that a node needs, with the harm if they are off.
_ALWAYS_ON: Final = {
    "pre_vote": "a node that was cut off would depose the leader when it returns",
    "check_quorum": "a leader that has missed a promotion could lead forever without a commit",
}
#: The two ways to give the secret to `Config.load`. `secret_file` is not a field of `Config`.
_SECRET_KEYS: Final = ("secret", "secret_file")
#: The limit of each numeric setting: the largest signed number with 64 bits.
_MAX: Final = (1 << 63) - 1
_ERROR_PREFIX: Final = "invalid configuration: "

_PREFIX: Final = "RAFTIFY_"
#: Variables of clients and of `raftify-cli`. They are not settings, but are no error in the
#: environment of a node.
ADDRESS_VARIABLE: Final = "RAFTIFY_ADDRESS"
PROFILE_VARIABLE: Final = "RAFTIFY_PROFILE"
_NO_SETTINGS: Final = (ADDRESS_VARIABLE, PROFILE_VARIABLE)
#: A setting that nodes and clients also read without `Config.load`.
CLUSTER_ID_VARIABLE: Final = "RAFTIFY_CLUSTER_ID"
#: Separates a table from its setting in a variable name: RAFTIFY_RAFT_CONFIG__ELECTION_TICK.
_TABLE_SEPARATOR: Final = "__"
#: For a Service named "raftify-metrics", Kubernetes sets RAFTIFY_METRICS_SERVICE_HOST and other
#: variables in every container. The pattern matches the part after the name of the Service.
_SERVICE_HOST: Final = "SERVICE_HOST"
_KUBERNETES_SERVICE: Final = re.compile(
    r"SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?"
)
_TRUE: Final = ("1", "true", "yes", "on")
_FALSE: Final = ("0", "false", "no", "off")
_BOOLEANS: Final = dict.fromkeys(_TRUE, True) | dict.fromkeys(_FALSE, False)
_PEER_KEYS: Final = ("node_id", "address", "role", "metadata")
_TYPE_NAMES: Final = {
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    str: "a string",
}

SECRET_VARIABLES: Final = ("RAFTIFY_SECRET", "RAFTIFY_SECRET_FILE")
INSECURE_VARIABLE: Final = "RAFTIFY_INSECURE"
_TLS_PREFIX: Final = "RAFTIFY_TLS__"

_ADVICE: Final = (
    "Run `raftify-cli secret --output raftify.secret` once, copy the file to each node and client, "
    "and run `export RAFTIFY_SECRET_FILE=raftify.secret` there, or pass secret= or --secret-file"
)


@dataclass(kw_only=True)
class Config:
    """Settings of one node. Times are in seconds, sizes in bytes.

    The defaults suit a cluster in one data center. `Config.load` reads settings from a TOML file
    and from environment variables.

    The most important settings for failover are `tick_interval` and `raft_config.election_tick`. A
    follower that receives nothing from a leader starts an election after `election_tick` to
    a fifth more ticks, by default after about 1 s. It does not wait for that if the leader's
    machine refuses connections, because the process has ended. If the machine answers no attempt to
    connect, the election starts after about 0.35 of that timeout. A paused virtual machine looks
    the same, so a pause of more than a quarter of the timeout can cost the leader its role. If
    machines pause, set the election timeout to four times the longest pause.

    Relative paths refer to the working directory at the time when they are set.

    Attributes:
        raft_config: options of the Raft algorithm, such as `election_tick`. Options that only a
            direct user of `RawNode` can use are rejected: for example lease-based reads, and False
            for `pre_vote` or `check_quorum`.
        cluster_id: name of the cluster, the same on all nodes. Nodes with different names reject
            each other. Set it if several clusters run in one network. A client rejects the nodes of
            another cluster, unless it has the default name. If it is not set, nodes and clients
            read RAFTIFY_CLUSTER_ID.
        initial_peers: the nodes of `Raft.bootstrap` that create the cluster: `{id: "host:port"}`,
            or `Peers` with roles. The default is node 1 alone. Each other new node waits for a
            cluster, so with `{}` all nodes wait. The value must be the same on the nodes that it
            contains, because it determines the first membership. A node with a log creates no
            cluster.
        secret: the value that encrypts and authenticates all connections. Create it with
            `raftify-cli secret`. Each program that has the secret has all rights. With a list of
            secrets, a program uses the first one and accepts all from other programs, so that the
            secret can be changed without downtime. If `secret`, `tls` and `insecure` are not set,
            nodes and clients take the secret from the variable RAFTIFY_SECRET, or from the file
            that RAFTIFY_SECRET_FILE names. In a TOML file, `secret_file` can name such a file. See
            docs/operations/security.md.
        tls: certificate files for all connections, instead of a secret. With a secret, the
            constructor sets `tls` to an object that stands for certificates from that secret.
        insecure: allow a node to use an address outside loopback without a secret or client
            certificates, and to serve the other users of a Linux machine. Anyone who reaches the
            port then has all rights. RAFTIFY_INSECURE=1 also allows it.
        tick_interval: length of a tick, the time unit of `raft_config`. Increase it if the round
            trip between the nodes takes longer than this.
        proposal_timeout: default time limit of `propose` and of reads, including the search for a
            leader. Keep it longer than an election, so that calls survive a change of the leader.
        conf_change_request_timeout: default time limit of membership changes, joins and leader
            transfers.
        request_timeout: time limit of a connection attempt, and of short calls such as status
            requests.
        shutdown_timeout: maximum time that `quit` waits for each of these: a slow `apply` of a
            leader, the results of its last proposals, running tasks, pending disk writes, the
            snapshot of the stop, and the threads. If you increase it, also increase the kill
            timeout of the process manager.
        disk_stall_timeout: a disk counts as hanging if a write takes longer than this. A leader
            with a hanging disk transfers its leadership without the usual waiting time (hold-down),
            even to a slow voter. A follower with a hanging disk stops responding to heartbeats, and
            elections do not wait for it.
        log_dir: log directory that `LmdbStorage.create` uses if it gets no path. Each node needs
            a separate directory, because the log contains the votes of the node.
        lmdb_map_size: maximum size of the LMDB file. The file is sparse: it occupies only the
            disk space that the log needs. The file can exceed this limit if its free pages are too
            scattered for a large entry.
        storage_reserve_bytes: space on the disk and in the LMDB file that is kept for votes and for
            raftify's own entries. Proposals that would need it fail with QuotaExceeded. At most an
            eighth of the disk and a quarter of the file are reserved. 0 turns the quota off: a full
            storage then stops the node.
        entry_cache_bytes: memory for recent log entries, so that they need not be read from disk. 0
            turns the cache off. It holds at most 16,384 entries, because more would delay writes
            during garbage collection.
        compacted_log_dir: directory of an archive, to which entries are copied before they are
            deleted from the log. None: no archive. Each node needs a separate directory, because an
            archive belongs to one log. `raftify-cli describe logs --archive` reads it. If the
            directory has the archive of an earlier log of this machine, the new archive is in a
            subdirectory.
        compacted_log_size_threshold: maximum size of the archive. Above it the oldest files are
            deleted. 0: no limit.
        snapshot_entries: take a snapshot after this number of applied entries. 0 disables this
            limit. None: one for each KiB of the latest snapshot, or for each microsecond for which
            it has stopped `apply`, but at least 100,000.
        snapshot_interval: take a snapshot after this time, if at least one entry was applied. 0
            disables this limit.
        snapshot_bytes: take a snapshot after applied entries of this total size. 0 disables this
            limit. None: the size of the latest snapshot, but at least 256 MiB.
        snapshot_keep_entries: number of entries before a snapshot that stay in the log. A follower
            that is slightly behind then receives entries instead of the complete snapshot. The
            leader keeps more while a follower is catching up, up to `snapshot_keep_bytes`. None:
            one for each 4 KiB of the snapshot, but at least 10,000.
        snapshot_keep_bytes: maximum size of the entries before a snapshot that stay in the log.
            Older ones are deleted, even if fewer than `snapshot_keep_entries` remain. Increase it
            if a follower needs one snapshot after another. None: a quarter of the snapshot, but at
            least 256 MiB.
        state_check_interval: time between two comparisons of the members' states, if the state
            machine implements `digest`. While entries arrive, it is at most 5 s. But it is always
            at least 100 times the duration of a comparison. 0 disables the comparisons.
        snapshot_timeout: time limit for sending one snapshot. Increase it for large states and slow
            networks.
        max_snapshot_bytes: maximum size of a snapshot that this node accepts from another one.
        bootstrap_from_snapshot: disaster recovery: create a new cluster with node 1 as its only
            member, from a snapshot of an old cluster (a file, or a directory that contains one).
            See docs/operations/recovery.md.
        learner_max_lag: a learner that lacks more committed entries than this cannot become a
            voter, except by force, because commits could have to wait for it.
        max_proposal_bytes: maximum size of a proposal. Larger ones fail with ProposalTooLarge. To
            increase it, also increase `max_message_bytes`, on all nodes and clients.
        max_pending_requests: maximum number of proposals, reads or peer messages that wait for
            processing. Further proposals and reads fail with Overloaded. Further messages of peers
            are delayed.
        max_send_queue_bytes: maximum size of the messages that wait to be sent to one peer. At most
            one message for each 16 KiB of it can wait. Further messages are dropped, and Raft sends
            them again later. A single message can have this size, or `max_message_bytes` if
            that is larger.
        max_message_bytes: maximum size of a message, in both directions. It must exceed
            `max_proposal_bytes` by 1 MiB, so that the leader can send each proposal, and should be
            the same on all nodes and clients. Larger messages between nodes are split. Every caller
            that can reach the port can send messages of this size, and each one blocks the event
            loop for about 3 ms per MiB. See docs/reference/performance.md.
        max_connections: maximum number of open connections, including those of peers. 0: derived
            from the limit of open files of the process.
        max_client_calls: maximum number of concurrent calls of one role and kind. Further calls
            fail with Overloaded. Calls of members are not limited, so that clients cannot stop the
            replication. See docs/reference/performance.md.

    Raises:
        ConfigError: settings are invalid. The message names all of them.
    """

    raft_config: RaftConfig = field(default_factory=RaftConfig)
    cluster_id: str = "default"
    initial_peers: Peers | Mapping[int, str | Peer] | None = None
    secret: Secrets | None = field(default=None, repr=False)
    tls: TlsConfig | None = None
    insecure: bool = False

    # -- timing ------------------------------------------------------------------------------------

    tick_interval: float = 0.1
    proposal_timeout: float = 10.0
    conf_change_request_timeout: float = 10.0
    request_timeout: float = 5.0
    shutdown_timeout: float = 10.0
    disk_stall_timeout: float = 5.0

    # -- log ---------------------------------------------------------------------------------------

    log_dir: str | Path = "./logs"
    lmdb_map_size: int = 64 << 30
    storage_reserve_bytes: int = 64 * MIB
    entry_cache_bytes: int = 64 * MIB
    compacted_log_dir: str | Path | None = None
    compacted_log_size_threshold: int = 1 << 30

    # -- snapshots ---------------------------------------------------------------------------------

    snapshot_entries: int | None = None
    snapshot_interval: float = 0.0
    snapshot_bytes: int | None = None
    snapshot_keep_entries: int | None = None
    snapshot_keep_bytes: int | None = None
    snapshot_timeout: float = 600.0
    max_snapshot_bytes: int = 64 << 30
    bootstrap_from_snapshot: str | Path | None = None
    state_check_interval: float = 60.0

    # -- limits ------------------------------------------------------------------------------------

    learner_max_lag: int = 1_000
    max_proposal_bytes: int = 6 * MIB
    max_pending_requests: int = 65_536
    max_send_queue_bytes: int = 64 * MIB
    max_message_bytes: int = 8 * MIB
    max_connections: int = 0
    max_client_calls: int = 2_000

    # Two constants. They are here so that the simulation can reduce them in a subclass.
    #: The old entries that one transaction deletes. New ones are written between two transactions.
    _compaction_batch_entries = 16_384
    #: The size of the chunks in which a snapshot is sent.
    _snapshot_chunk_bytes = 1 * MIB

    def __setattr__(self, name: str, value: object) -> None:
        if name in _PATHS:
            with suppress(ConfigError, TypeError):  # `validate` reports it with the other problems
                is_default = value is getattr(Config, name)
                value = user_path(name, value)
                if is_default:
                    _default_paths.add((name, value))
        super().__setattr__(name, value)

    def __post_init__(self) -> None:
        self.validate()

    @property
    def election_timeout(self) -> float:
        """The shortest election timeout in seconds: `raft_config.election_tick` ticks."""
        return self.raft_config.election_tick * self.tick_interval

    def validate(self) -> None:
        """Check all settings. The constructor does it, too; call it after you have changed some.

        Raises:
            ConfigError: settings are invalid. The message names all of them.
        """
        problems = self._use_secret() + self._problems()
        if problems:
            raise ConfigError(_ERROR_PREFIX + "; ".join(problems))

    @classmethod
    def load(
        cls,
        path: str | Path | None = None,
        *,
        environment: Mapping[str, str] | None = None,
    ) -> Self:
        """Read settings from a TOML file and from environment variables.

            config = Config.load("raftify.toml")

        Settings have the same names in the file as here. `[raft_config]` and `[tls]` are tables:

            tick_interval = 0.2

            [raft_config]
            election_tick = 20

            [[initial_peers]]
            node_id = 1
            address = "10.0.0.1:7171"
            role = "voter"                  # optional: voter, learner or leader

        The name of an environment variable is `RAFTIFY_` and the setting in upper case. Two
        underscores separate a table from its setting:

            RAFTIFY_TICK_INTERVAL=0.2
            RAFTIFY_RAFT_CONFIG__ELECTION_TICK=20
            RAFTIFY_INITIAL_PEERS=1=10.0.0.1:7171,2=10.0.0.2:7171/learner

        `secret_file` and RAFTIFY_SECRET_FILE name a file that contains `secret`.

        Variables that Kubernetes sets for a Service such as "raftify" or "raftify-metrics" are
        ignored. So are RAFTIFY_ADDRESS and RAFTIFY_PROFILE. All other variables with the prefix
        must be settings. White space around a value is ignored.

        Args:
            path: the TOML file; None reads only the environment.
            environment: the variables, by default those of the process; `{}` reads only the file.
                Variables take precedence over the file.

        Raises:
            ConfigError: the file cannot be read, or settings are invalid. The message names all of
                them.
        """
        variables = os.environ if environment is None else environment
        table = {} if path is None else read_toml(path)
        overrides = read_environment(variables)
        # If the environment has a secret in either form, it replaces both forms in the file.
        # Otherwise `secret` in one place and `secret_file` in the other would conflict.
        source = overrides if any(map(overrides.get, _SECRET_KEYS)) else table
        secret, file = map(source.get, _SECRET_KEYS)
        table = deep_merge(table, overrides)
        problems: list[str] = []
        # The secret does not go through `convert_table`, whose error messages show values.
        others = {name: value for name, value in table.items() if name not in _SECRET_KEYS}
        arguments = convert_table(cls, others, problems)
        try:
            arguments["secret"] = choose_secrets(secret, file, _SECRET_KEYS)
        except (ConfigError, TypeError) as error:
            problems.append(str(error))
        try:
            config = cls(**arguments)
        except ConfigError as error:
            problems.append(str(error).removeprefix(_ERROR_PREFIX))
        if problems:
            raise ConfigError(_ERROR_PREFIX + "; ".join(problems))
        return config

    def _use_secret(self) -> list[str]:
        """Parse `secret`, and set `tls` to its `SecretTls`. Return descriptions of the problems."""
        if self.secret is None:
            return []
        try:
            self.secret = secrets = parse_secrets(self.secret)
        except (ConfigError, TypeError) as error:
            return [str(error)]
        if self.tls is not None and not isinstance(self.tls, SecretTls):
            return ["secret and tls are both set: remove one of them"]
        if self.tls is None or self.tls.secrets != secrets:
            self.tls = SecretTls(secrets=secrets)
        return []

    def _problems(self) -> list[str]:
        problems = self._number_problems() + self._path_problems()
        if not isinstance(self.cluster_id, str) or not self.cluster_id.strip():
            problems.append("cluster_id must be a non-empty string")
        try:
            initial_peers_of(self)
        except (ConfigError, TypeError) as error:
            problems.append(f"initial_peers: {error}")
        tls: object = self.tls
        if isinstance(tls, TlsConfig):
            problems += [f"tls: {problem}" for problem in tls.problems()]
        elif tls is not None:
            problems.append(f"tls must be a TlsConfig, not {type(tls).__name__}")
        if not problems:
            problems += self._raft_config_problems()
        if not problems and self.max_message_bytes < self.max_proposal_bytes + MIB:
            problems.append(
                "max_message_bytes must exceed max_proposal_bytes by at least 1 MiB, so that "
                "the leader can send every accepted proposal to the followers"
            )
        return problems

    def _number_problems(self) -> list[str]:
        problems = []
        for name, hint in _hints().items():
            value = getattr(self, name)
            kind = int if hint == int | None and value is not None else hint
            if kind not in (int, float):
                continue
            if isinstance(value, bool) or not isinstance(value, int | float):
                problems.append(f"{name} must be a number, not {value!r}")
            elif isinstance(value, float) and not math.isfinite(value):
                problems.append(f"{name} must be finite, not {value!r}")
            elif abs(value) > _MAX:
                problems.append(f"{name} is too large: the maximum is {_MAX}")
            elif isinstance(value, float) and kind is int:
                problems.append(f"{name} must be a whole number, not {value!r}")
            elif value < 0 and name in _CAN_BE_ZERO:
                problems.append(f"{name} must not be negative, but is {value!r}")
            elif value <= 0 and name not in _CAN_BE_ZERO:
                problems.append(f"{name} must be above 0, not {value!r}")
        return problems

    def _path_problems(self) -> list[str]:
        """Return the problems of the settings that are paths or booleans."""
        problems = []
        for name in _PATHS:
            # A default is checked only where it is used. Otherwise a client could not run in a
            # working directory whose name is not UTF-8.
            if (path := getattr(self, name)) != self.__dataclass_fields__[name].default:
                try:
                    user_path(name, path)
                except (ConfigError, TypeError) as error:
                    problems.append(str(error))
        if not isinstance(insecure := cast("object", self.insecure), bool):
            problems.append(f"insecure must be True or False, not {insecure!r:.20}")
        return problems

    def _raft_config_problems(self) -> list[str]:
        settings: object = self.raft_config
        if not isinstance(settings, RaftConfig):
            return [f"raft_config must be a RaftConfig, not {settings!r}"]
        problems = [
            f"raft_config: {name} has no effect in a node, so remove it: {reason}"
            for name, reason in _ONLY_FOR_CORE.items()
            if getattr(settings, name)
        ]
        problems += [
            f"raft_config: a node always has {name}, so remove that option: without it, {harm}"
            for name, harm in _ALWAYS_ON.items()
            if getattr(settings, name) is False
        ]
        if settings.read_only_option is ReadOnlyOption.LEASE_BASED:
            problems.append(
                "raft_config: a node refuses read_only_option LEASE_BASED, so remove it: a leader "
                "that is cut off or frozen would return old data, even with perfect clocks"
            )
        try:
            # `Raft.bootstrap` sets the id and the applied index later.
            replace(settings, id=1, applied=0).validate()
        except ConfigError as error:
            problems.append(f"raft_config: {error}")
        # `max_size_per_msg` does not count the field tag and the length that protobuf adds to each
        # entry. They take 2 bytes, and an entry has at least 4 bytes, so they add up to a half.
        minimum = settings.max_size_per_msg + settings.max_size_per_msg // 2 + MIB // 2
        if self.max_message_bytes < minimum:
            problems.append(
                f"max_message_bytes must be at least {minimum} (1.5 times "
                "raft_config.max_size_per_msg plus 512 KiB), so that appends of many small entries "
                "can be sent"
            )
        return problems


def has_default_path(config: Config, name: str) -> bool:
    """Return True if the program has not chosen the path in the setting `name`."""
    path = getattr(config, name)
    return path == getattr(Config(), name) or (name, path) in _default_paths


def initial_peers_of(config: Config) -> Peers | None:
    """Return `Config.initial_peers`, which can also be a dict. Raises ConfigError."""
    peers = config.initial_peers
    return peers if peers is None or isinstance(peers, Peers) else Peers(peers)


@cache
def _hints() -> dict[str, object]:
    """Return the type of each setting."""
    return get_type_hints(Config)


# -- the protection of a node or client --------------------------------------------------------


def with_arguments(
    config: Config | None, secret: Secrets | None = None, *, insecure: bool = False
) -> Config:
    """Return `config`, or a copy with the arguments `secret` and `insecure` of a call.

    None stands for the default settings. This function reads no environment variable.

    Raises:
        ConfigError: an argument is invalid, or `secret` is combined with `Config.tls`.
    """
    config = Config() if config is None else config
    if not isinstance(config, Config):
        raise TypeError(f"config must be a Config, not {type(config).__name__}")
    if check_bool("insecure", insecure):
        config = replace(config, insecure=True)
    # The program may have assigned `config.secret` after the constructor ran. `replace` runs the
    # constructor again, which derives `tls` from the current secret.
    secret = config.secret if secret is None else parse_secrets(secret)
    return config if secret is None else replace(config, secret=secret)


def with_environment(config: Config) -> Config:
    """Return `config`, or a copy with the secret, `tls` or `insecure` from the environment.

    The settings of the program take precedence: with `secret`, `tls` or `insecure`, the secret and
    the certificates of the environment are not used. A simulation does not call this function, so
    the variables do not affect it.

    Raises:
        ConfigError: a variable is invalid.
    """
    config = with_arguments(config)
    if config.insecure:
        return config
    if config.tls is None and (secrets := secrets_of_environment()):
        return replace(config, secret=secrets)
    tls = {name: read_variable(name) for name in os.environ if name.startswith(_TLS_PREFIX)}
    if config.tls is None and any(tls.values()):
        config = replace(config, tls=Config.load(environment=tls).tls)
    if parse_text(bool, read_variable(INSECURE_VARIABLE) or "0", INSECURE_VARIABLE):
        return replace(config, insecure=True)
    return config


def secrets_of_environment() -> tuple[Secret, ...] | None:
    """Return the secrets that the variables name, if any. Raises ConfigError if one is invalid."""
    secret, file = (Secret(read_variable(name)) for name in SECRET_VARIABLES)
    return choose_secrets(secret, str(file), SECRET_VARIABLES)


def security_of(config: Config, addresses: Iterable[str]) -> str:
    """Return what protects a node at `addresses`: "secret", "tls", "loopback" or "insecure"."""
    if config.tls is not None and config.tls.require_client_cert:
        return "secret" if isinstance(config.tls, SecretTls) else "tls"
    return "loopback" if all(is_loopback(Address(each).host) for each in addresses) else "insecure"


def check_protected(config: Config, addresses: Iterable[str]) -> str:
    """Check that a node may use `addresses`.

    Returns the text of a warning if only `insecure` allows an address, and otherwise "".

    Raises:
        ConfigError: callers from other machines would need neither a secret nor a certificate.
    """
    exposed = next((each for each in addresses if security_of(config, [each]) == "insecure"), None)
    if exposed is None:
        return ""
    cause = "without a secret" if config.tls is None else "with require_client_cert off"
    risk = f"{cause}, anyone who reaches {exposed} can read, write and administer the cluster"
    if config.insecure:
        return f"insecure: {risk}. See docs/operations/security.md"
    advice = _ADVICE if config.tls is None else "Turn require_client_cert on"
    raise ConfigError(
        f"the node does not start: {risk}. {advice}. If you trust the whole network, pass "
        f"insecure=True or --insecure, or run `export {INSECURE_VARIABLE}=1`. See "
        "docs/operations/security.md"
    )


def is_private(config: Config) -> bool:
    """Return True if a node serves only its own user and root, because callers prove nothing."""
    needs_proof = config.tls is not None and config.tls.require_client_cert
    return sys.platform == "linux" and not needs_proof and not config.insecure


def is_loopback(host: str) -> bool:
    """Return True for a loopback address and for `localhost`.

    Other host names do not count, because the address of a name can change.
    """
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host.lower().removesuffix(".") == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


# -- files and environment variables -----------------------------------------------------------


def read_toml(path: str | Path) -> dict[str, Any]:
    """Return the content of a TOML file.

    Raises:
        ConfigError: the file cannot be read or is not valid TOML.
    """
    file = user_path("the TOML file", path)
    try:
        return tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    except UnicodeError:
        raise ConfigError(f"{path} is not valid TOML: save it as UTF-8") from None
    except ValueError as error:  # also for a number with too many digits
        raise ConfigError(f"{path} is not valid TOML: {error}") from error


def read_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the variables that start with RAFTIFY_, as nested tables of strings.

    White space around a value is removed. A shell leaves "\\r" there if its file has CRLF.

    `Config.load` merges them with the tables of its file, and converts the result to the types of
    the dataclass fields. For example, RAFTIFY_RAFT_CONFIG__ELECTION_TICK=20 becomes
    `{"raft_config": {"election_tick": "20"}}`. That value replaces the one from the file, and
    `convert_table` turns it into the number 20, because the field has the type `int`.

    Raises:
        ConfigError: `environment` is invalid, or a setting is both a value and a table.
    """
    if not isinstance(environment, Mapping) or not all(
        isinstance(text, str) for text in (*environment, *environment.values())
    ):
        # The value is not shown, because it can contain the secret.
        raise TypeError("environment must be a mapping of strings, like os.environ")
    result: dict[str, Any] = {}
    for variable in _setting_variables(environment):
        *parents, setting = variable.removeprefix(_PREFIX).lower().split(_TABLE_SEPARATOR)
        table: Any = result
        for parent in parents:
            table = table.setdefault(parent, {}) if isinstance(table, dict) else table
        if not isinstance(table, dict) or isinstance(table.get(setting), dict):
            raise ConfigError(
                f"{variable} and another variable set the same setting, once as a value and once "
                "as a table: remove one of them"
            )
        table[setting] = environment[variable].strip()
    return result


def _setting_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the names with the prefix, except those of clients and of Kubernetes."""
    names = sorted(name for name in environment if name.startswith(_PREFIX))
    services = [name.removesuffix(_SERVICE_HOST) for name in names if name.endswith(_SERVICE_HOST)]
    links = {
        name
        for service in (_PREFIX, *services)
        for name in names
        if name.startswith(service) and _KUBERNETES_SERVICE.fullmatch(name, len(service))
    }
    return [name for name in names if name not in links and name not in _NO_SETTINGS]


def read_variable(name: str) -> str:
    """Return a variable of the process without the white space around it; "" if it is not set."""
    return os.environ.get(name, "").strip()


def deep_merge(base: Mapping[str, Any], override: Mapping[str, Any]) -> dict[str, Any]:
    """Return `base` with the values of `override`. Nested tables are merged in the same way."""
    result = dict(base)
    for name, value in override.items():
        existing = result.get(name)
        if isinstance(value, dict) and isinstance(existing, dict):
            result[name] = deep_merge(existing, value)
        else:
            result[name] = value
    return result


def convert_table(kind: type, table: Mapping[str, Any], problems: list[str]) -> dict[str, Any]:
    """Return `table` as constructor arguments of the dataclass `kind`.

    Invalid settings are left out, and their descriptions are added to `problems`.

    An unknown setting is a problem, too, so that a typing error is noticed.
    """
    settings: dict[str, Field[Any]] = {field.name: field for field in fields(kind) if field.init}
    types = get_type_hints(kind)
    arguments = {}
    for name, value in table.items():
        if name not in settings:
            valid = ", ".join(sorted(settings))
            problems.append(f"unknown setting {name!r}; valid settings: {valid}")
            continue
        try:
            arguments[name] = _convert(types[name], value, name, problems)
        except ConfigError as error:
            problems.append(str(error))
    return arguments


def _convert(kind: Any, value: object, name: str, problems: list[str]) -> object:
    """Convert the value of the setting `name` to the type `kind`."""
    options = get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)
    # TOML and variables have no None, so an empty string stands for it.
    if type(None) in options and value == "":
        return None
    # A union is converted to its first type, such as `str` for `str | Path`.
    kind = next(option for option in options if option is not type(None))
    if kind is Peers:
        return _convert_peers(value, name)
    if get_origin(kind) is tuple:
        return _convert_strings(value, name)
    if is_dataclass(kind) and isinstance(kind, type):
        if not isinstance(value, Mapping):
            raise ConfigError(f"{name} must be a table of settings, not {value!r}")
        inner: list[str] = []
        arguments = convert_table(kind, value, inner)
        problems += [f"{name}: {problem}" for problem in inner]
        return kind(**arguments)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return _convert_enum(kind, value, name)
    if isinstance(value, str):
        return parse_text(kind, value, name)
    if isinstance(value, int) and not isinstance(value, bool) and kind is float:
        return float(value)
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise ConfigError(f"{name} must be {_type_name(kind)}, not {value!r}")
    return value


def parse_text(kind: type, text: str, name: str) -> object:
    """Convert the text of the setting `name` to `kind`. Raises ConfigError if it is invalid."""
    if kind in (str, Path):
        return text
    try:
        return _BOOLEANS[text.lower()] if kind is bool else kind(text)
    except (KeyError, ValueError):
        raise ConfigError(f"{name} must be {_type_name(kind)}, not {text!r}") from None


def _type_name(kind: type) -> str:
    return _TYPE_NAMES.get(kind, f"a {kind.__name__}")


def _convert_strings(value: object, name: str) -> tuple[str, ...]:
    if isinstance(value, str):
        return tuple(part.strip() for part in value.split(",") if part.strip())
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return tuple(value)
    raise ConfigError(f"{name} must be a list of strings, not {value!r}")


def _convert_enum(kind: type[Enum], value: object, name: str) -> Enum:
    for member in kind:
        if value == member.value or str(value).lower() in (
            member.name.lower(),
            str(member.value).lower(),
        ):
            return member
    names = ", ".join(member.name.lower() for member in kind)
    raise ConfigError(f"{name} must be one of {names}, not {value!r}")


def _convert_peers(value: object, name: str) -> Peers:
    """Convert TOML tables, or a string like `1=10.0.0.1:7171, 2=10.0.0.2:7171/learner`."""
    try:
        if isinstance(value, str):
            return Peers([_parse_peer(item) for item in value.split(",") if item.strip()])
        if isinstance(value, list) and all(isinstance(item, Mapping) for item in value):
            return Peers([_convert_peer(item) for item in value])
    except (ConfigError, TypeError) as error:  # a wrong type in a file is a wrong value
        raise ConfigError(f"{name}: {error}") from error
    keys = ", ".join(_PEER_KEYS)
    raise ConfigError(f"{name} must be a list of tables with {keys}, not {value!r}")


def _parse_peer(text: str) -> Peer:
    node_id, equals, location = text.strip().partition("=")
    address, _, role = location.strip().partition("/")
    if not equals or not node_id.strip().isdecimal():
        raise ConfigError(f"invalid peer {text.strip()!r}: write it as '1=host:port'")
    return Peer(int(node_id), address, initial_role=parse_role(role.strip().lower()))


def _convert_peer(table: Mapping[str, Any]) -> Peer:
    unknown = sorted(set(table) - set(_PEER_KEYS))
    if unknown:
        valid = ", ".join(_PEER_KEYS)
        raise ConfigError(f"unknown key {unknown[0]!r} of a peer; valid keys: {valid}")
    for key in ("address", "node_id"):
        if key not in table:
            raise ConfigError(f"a peer has no {key}")
    metadata = str(table.get("metadata", "")).encode()
    role = parse_role(str(table.get("role", "")).strip().lower())
    return Peer(table["node_id"], table["address"], metadata=metadata, initial_role=role)
