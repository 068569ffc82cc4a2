"""The parts of the steps that only timers need. They run in the executor.

sweeps.py   the steps of `for_each`
backoff.py  pauses the timers of a command that hangs or crashes
"""
