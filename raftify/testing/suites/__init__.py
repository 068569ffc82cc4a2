"""Conformance tests for a user's own state machine or storage backend.

The files, in the order of reading:

    state_machine.py          the suite for state machines
    state_machine_replay.py   applies entries in another process, for that suite
    edge_values.py            variants of entries with extreme values, for that suite
    recordings.py             the recorded versions, for that suite
    storage.py                the suites for storage backends
    store_cases.py            their tests of the methods of a `KeyValueStore`
    log_cases.py              their tests of entries and compaction
    snapshot_cases.py         their tests of snapshots
    crash_cases.py            their tests of durability
    crash_writer.py           the processes that those tests kill
    storage_data.py           the data that they write
"""
