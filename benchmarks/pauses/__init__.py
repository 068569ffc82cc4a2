"""The benchmark for the pauses of the writes after a fault, and for the duration of a start.

__main__.py      the options, the systems and the report
events.py        causes the faults and the starts, and measures them
writer.py        sends writes through a process, and records their times
node.py          a node and a client of raftify
etcd_client.py   a client of etcd
"""
