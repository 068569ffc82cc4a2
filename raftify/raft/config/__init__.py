"""The settings of a node: `Config`, `TlsConfig` and the secret.

`load.py` reads settings from TOML files and environment variables. `protection.py` decides whether
a node may open its port with them.
"""

from raftify.raft.config.config import MIB, Config
from raftify.raft.config.tls import TlsConfig

__all__ = ["MIB", "Config", "TlsConfig"]
