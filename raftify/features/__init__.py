"""One file for each feature. No feature imports another one.

`node/feature.py` says what a feature can do, and `api/assembly.py` creates each one.

The files, in the order of reading:

    directory_check.py      notices deleted or damaged files; the smallest example
    time.py                 the time of the cluster
    waits.py                the conditions of `wait_for`
    failed_entries.py       rejects an entry for which `apply` has raised
    releases.py             switches the cluster to a new release of the program
    digests.py              compares the states of the members
    state_copies.py         replaces the state of a follower by that of the leader
    snapshot_turns.py       lets the members take long snapshots one after another
    stop_snapshot.py        saves the state at a clean stop
    backups.py              sends and restores a backup
    quota.py                keeps the entries of clients from filling the storage
    probes.py               measures the members and their links, and finds the slow ones
    automatic_transfer.py   moves the leadership away from a slow or unwanted leader
    split_brain.py          finds a second cluster with the same name
    lost_leader.py          starts an early election if the machine of the leader is gone
"""
