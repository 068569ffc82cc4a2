"""The benchmark for the downtime of the writes after a fault, and for the duration of a start.

__main__.py      the options and the systems
events.py        causes the faults and the starts, and measures them
namespaces.py    gives each node its own network, so that its machine can be lost
writer.py        sends writes through a process, and records their times
report.py        the tables and the chart
node.py          a node and a client of raftify
etcd_client.py   a client of etcd
"""
