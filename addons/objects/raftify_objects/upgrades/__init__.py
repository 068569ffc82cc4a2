"""Converts the stored records for another release of the class, without a cluster.

Each module consists of functions of a `Definition` and a `Reader`. The leader appends their changes
to the log (`leader/executor.py`), and a tool can apply them to a copy of the records.

    plan.py           compares the stored shape with the class, and lists the passes
    staging.py        the key prefixes of the copies that the passes write
    passes.py         `Pass`, the limits of one step, and the passes that copy or check records
    migrations.py     the pass that runs a method of a `Migration`
    indexes.py        the passes that build an index, and find its duplicates
    switch.py         the transaction that activates the release, and the moves after it
    steps.py          selects the next transaction, and stores the progress
    way_back.py       says whether the stored release can return after the upgrade
"""
