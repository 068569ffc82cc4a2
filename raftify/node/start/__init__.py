"""The steps from a data directory to a member: bootstrap, `request_id`, `join_cluster`.

The files, in the order of reading:

    open_store.py    checks or initializes the storage, before the node runs
    discovery.py     asks other nodes which cluster they belong to
    bootstrap.py     decides with their answers: resume, join, create a cluster, or wait
"""
