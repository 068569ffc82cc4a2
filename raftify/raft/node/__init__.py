"""One running member. `RaftNode` in `node.py` creates, runs and stops all parts.

    service/      answers the requests of peers and clients
    start/        opens the data directory; loads the state; decides to resume, join, create or wait
    status/       the report of the node, its problems and its readiness
    snapshots/    takes snapshots, compacts the log, sends backups
    membership/   checks and executes changes of the members
    loop/         the task that owns `RawNode`; batches proposals and writes to the log
    apply/        calls the state machine; knows whether its state can be trusted
    leader/       sends requests to the leader; transfers leadership
    shared/       the state of the node and the queue of the loop, which all parts use

A folder imports only folders below it in this list.
"""
