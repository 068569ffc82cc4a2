"""The steps from a data directory to a member, and the changes of the members.

open_store.py         opens and checks the storage, before the node runs
discovery.py          asks other nodes for their cluster, and answers them
bootstrap.py          decides with these answers to resume, to join, to create or to wait
first_membership.py   computes the first membership of a new cluster, and its UID
join.py               sends the request to join
split_brain.py        finds other clusters with the same name
restore.py            creates a cluster from a backup or a snapshot

changes.py            the calls with which the leader changes the membership
checks.py             completes changes, and rejects those that would stop the cluster
promotion.py          the leader promotes nodes that join, when they have caught up
removal.py            the steps before and after the removal of a voter
own_membership.py     each node reports its own address, and finds out whether it was removed
parts.py              creates the parts of a node that are in this folder
"""
