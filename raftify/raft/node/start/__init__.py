"""The steps from a data directory to a member.

`open_store.py` opens the storage, and `discovery.py` asks the other nodes. With their answers,
`cluster_finder.py` decides to resume, to join, to create a cluster or to wait, and `rivals.py`
finds other clusters with the same name. `restore.py` creates a cluster from a backup or a snapshot.
`join.py` only sends the request to join.
"""
