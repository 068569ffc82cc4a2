"""The programs that measure the figures of the README and the manual.

peers/       the comparison with other systems
downtime/    the downtime of the writes after a fault, and the duration of a start
breadth/     the CPU time of each feature through each interface
snapshots.py the cost of snapshots with a million keys
systems/     the programs of the other systems
node.py      a node that counts entries
stores.py    a node and a client of a key-value store, in memory or in SQLite
driver.py    starts a cluster, measures it, and checks the measurement
process.py   the commands of a measured process
load.py      the load generator
markdown.py  writes tables into the pages
charts.py    draws the charts
"""
