"""Watches: the recent changes of a member, and the form in which a program receives them.

history.py      on each member: keeps the recent transactions, and selects those of a watch
conversions.py  keeps a watch from decoding the records of another version
remote.py       in a client: follows a member's stream, and continues on another member
change.py       `Change`, which decodes a transaction with the user's class
iterator.py     `ClusterWatch`, which notices when it has lost its cluster
"""
