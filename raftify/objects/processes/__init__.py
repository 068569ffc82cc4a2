"""With `subprocess=True`, child processes run the code of the class (decision 38).

template.py       the member's side of the process that imports the class and forks the children
template_main.py  the program of that process
channel.py        the sockets between the processes
memory.py         one memory limit for all children
code.py           checks that the template has imported the member's code
logs.py           passes the log records of a child on to the member
commands.py       runs the executor in a child
queries.py        runs the queries in children
effects.py        runs each effect in a child
effects_main.py   the program of that child
"""
