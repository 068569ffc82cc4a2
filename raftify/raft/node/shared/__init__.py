"""The objects that every part of a node may use.

context.py       the bundle of shared objects, and the current addresses of the peers
state.py         the current state of the node, and the means to wait for a change
loop_queue.py    the queue through which other tasks reach the core
degradation.py   finds the members that are much slower than others
periodic.py      the loops that call the parts at each tick, and check the log directory
"""
