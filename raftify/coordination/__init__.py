"""Layer 3: locks, elections, maps and queues on one replicated key-value store.

`start.py` has `connect` and `serve`. They return the `primitives/`, which use the `store/`.
`etcd/` serves the same store to clients of etcd.
"""
