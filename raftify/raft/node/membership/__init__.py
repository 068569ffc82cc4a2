"""Changes of the members: their checks, promotions and safe removals.

changes.py     the calls with which the leader changes the membership
checks.py      completes changes, and rejects those that are invalid or would stop the cluster
promotion.py   the leader promotes nodes that join, when they have caught up
removal.py     the steps before and after the removal of a voter
monitor.py     each node reports its own address, and finds out whether it was removed
"""
