"""The steps from a data directory to a member.

open_store.py         opens and checks the storage, before the node runs
load_state.py         gives the state machine its state, before the node opens its port
discovery.py          asks other nodes for their cluster, and answers them
cluster_finder.py     decides with these answers to resume, to join, to create or to wait
first_membership.py   computes the first membership of a new cluster, and its UID
join.py               sends the request to join
rivals.py             finds other clusters with the same name
restore.py            creates a cluster from a backup or a snapshot
"""
