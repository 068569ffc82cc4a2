"""Sends requests of this node to the leader, and transfers leadership.

leader_client.py        finds the leader, and repeats a request until a leader accepts it
leader_transfer.py      chooses the target of a transfer, starts it, and waits for the result
automatic_transfer.py   starts a transfer if the leader is slow, or has a negative priority
"""
