"""The other members: changes of the membership and of the leader, and calls to them.

changes.py          the leader changes the membership, and promotes joining nodes
checks.py           refuses a change that would stop the cluster
removal.py          the steps that let a removed voter shut down safely
transfer.py         transfers leadership to another voter
leader_calls.py     sends requests to the leader, which may be this node
own_membership.py   keeps the cluster's information about this node correct
"""
