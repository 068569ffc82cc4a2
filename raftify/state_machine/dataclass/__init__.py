"""The base class for a state in dataclasses.

machine.py    `DataclassStateMachine`
classes.py    the classes that its type hints name
snapshot.py   its snapshot, and its text for digests
sample.py     the parts of a large state that the members compare
"""
