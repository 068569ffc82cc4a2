"""The settings of a node: `Config` and `TlsConfig`."""

from raftify.raft.config.config import MIB, Config
from raftify.raft.config.tls import TlsConfig

__all__ = ["MIB", "Config", "TlsConfig"]
