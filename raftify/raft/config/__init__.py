"""The settings of a node: `Config`, `TlsConfig` and the secret."""

from raftify.raft.config.config import MIB, Config
from raftify.raft.config.tls import TlsConfig

__all__ = ["MIB", "Config", "TlsConfig"]
