"""Class `Raft` and its parts. They check arguments, and pass the calls to `raft/node/`."""
