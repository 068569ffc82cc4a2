"""With `serve` and `work`, child processes run the code of the class (decision 38).

Only the CLI imports this folder.

node.py           the node of `serve`
children.py       starts the children, and keeps the idle ones
child.py          the parent's side of one child
child_main.py     its program
channel.py        the sockets between the processes
memory.py         one memory limit for all children
code.py           checks that a child has imported its parent's code
commands.py       runs the executor in a child
queries.py        runs the queries in children
effects.py        runs each effect in a child
effects_main.py   the program of that child
"""
