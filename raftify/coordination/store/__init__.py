"""The replicated key-value store: revisions, transactions, leases and watches.

`operations.py` has the requests and results, `key_values.py` executes them, and `state.py` adds the
commands of locks, maps and queues. `machine.py` makes this state a Raft state machine, with the
formats in `protocol.py` and `snapshot.py`. Other code reaches the state through `callers.py`, and
receives its changes from `watches.py`.
"""
