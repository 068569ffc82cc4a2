"""The base class for a state in dataclasses.

The files, in the order of reading:

    machine.py    `DataclassStateMachine`
    classes.py    the classes of such a state
    snapshot.py   its snapshot
    text.py       its text, for the digest
    parts.py      its division into parts that are quick to read
    sample.py     the parts that the members compare next
    copies.py     copies the result of a read
"""

from raftify.machines.dataclass.machine import DataclassStateMachine

__all__ = ["DataclassStateMachine"]
