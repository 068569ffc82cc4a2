"""The settings of a node: `Config`, `TlsConfig` and the secret.

config.py       `Config`
load.py         reads settings from TOML files and environment variables
tls.py          `TlsConfig`
secret.py       the secret of a cluster
protection.py   decides whether a node may open its port with these settings
"""

from raftify.config.config import MIB, Config
from raftify.config.tls import TlsConfig

__all__ = ["MIB", "Config", "TlsConfig"]
