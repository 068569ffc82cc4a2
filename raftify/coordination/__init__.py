"""Layer 3: locks, elections, maps and queues on one replicated key-value store.

`start.py` has `connect` and `serve`. Both return a `Cluster`, which creates the objects in
`primitives/`. These send commands and queries to the state machine in `store/`. `etcd/` serves the
same store to clients of etcd. `member.py` runs the node and the background tasks of a member, and
`settings.py` lets an administrator change the limits.
"""
