"""The leader executes the requests of all callers, and appends their changes to the log.

pipeline.py    on the event loop: queues the requests, appends the entries, answers the callers
executor.py    runs a batch of requests as transactions, and returns their entry
calls/         calls with JSON, and calls through a held lock
pauses.py      delays the calls of a command that hangs or crashes again and again
turns.py       gives callers and operators their turn between slow timers
watchdog.py    reports a member whose executor completes no job
clocks.py      the wall clock and the elapsed time of the member
sessions.py    recognizes a repeated request
shapes.py      decides whether this member's class may run commands on the stored data
upgrade_run.py the pause, the progress and the failed attempts of an upgrade
threads.py     runs the executor on a thread

Each member creates these objects, because it can become leader. Reads also use `clocks.py`,
`calls/`, `shapes.py` and `threads.py`, on any member.
"""
