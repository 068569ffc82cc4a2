"""Layer 2: replicates a Python class. Its commands are transactions (decision 35).

The leader runs a command once, and the log contains the records that it changed.

    values/    encodes values, keys, arguments and results, and describes their shape
    store/     the records of a member: the state machine of layer 1. It runs no code of the user
    state/     `State` and `Table`: runs one command or read on records
    jobs/      timers, periodic commands, effects and idempotency keys
    leader/    executes the requests of all callers, and appends their changes to the log
    watch/     the recent changes of a member, and `Change`

`prefixes.py` marks the requests that are not plain calls. The other modules of this folder are the
API: `Node`, `Client`, and their reads.
"""
