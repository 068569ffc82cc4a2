"""The parts of the steps that only timers need. They run in the executor.

sweeps.py   the steps of `for_each`
groups.py   several visits of `for_each` in one transaction
backoff.py  pauses the timers of a command that hangs or crashes
"""
