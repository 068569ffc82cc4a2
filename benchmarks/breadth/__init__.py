"""The CPU time of each feature through each interface, beside a floor from the same run.

__main__.py   the options, the rounds and the table
rows.py       the groups of rows, and the floor of each row
worker.py     a measured process
calls.py      the calls of a node, a client, the blocking API, a generated stub and the CLI
local.py      the operations that need no node
plain.py      state machines and entries with the basic features
rich.py       those with pydantic, unions, zoned times, typed rejections, `now` and `random`
orm.py        a state machine with SQLAlchemy

The last three are separate, because another checkout may be unable to import some of them.
"""
