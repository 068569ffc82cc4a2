"""Class `Raft` and its parts. They check arguments, and pass the calls to `raft/node/`.

raft.py            `Raft`
arguments.py       checks the arguments of a start, and creates the settings and the transport
creation.py        opens the storage, and creates the node
join_leave.py      `join_cluster` and `leave`
leader_tasks.py    `on_leader_change`
service_calls.py   `serve`, `request` and `Leadership`
monitor.py         the health and the report, for other threads
replay.py          builds the state of a backup, without a node
wait.py            `wait` and `watch`
"""
