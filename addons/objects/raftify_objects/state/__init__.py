"""`State` and `Table`: runs one command or read on records. This folder needs no running node.

state.py        `State`, `command` and `query`
memory.py       the records of an instance that a test creates
transaction.py  runs a command or a read, and collects the changes
checks.py       finds a read that changes the state, a record in two places, and similar faults
definition.py   the fields and methods of a class
environment.py  the decimal settings and context variables that the code of a class finds
bases/          `Locks` and `Migration`
tables/         `Table`
context.py      `context`, and the limits of a running command
jobs/           `effect`, `Cron`, and the jobs that a command schedules or cancels
"""
