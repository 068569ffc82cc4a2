"""Conformance tests for a user's own state machine or storage backend.

The files, in the order of reading:

    state_machine.py          the suite for state machines
    state_machine_replay.py   applies entries in another process, for that suite
    storage.py                the suites for storage backends
    log_cases.py              their data, and their tests of the log and of a `KeyValueStore`
    snapshot_cases.py         their tests of snapshots and of durability
    crash_writer.py           the processes that the tests of durability kill
"""
