"""`raftify-cli jobs` and `raftify-cli work`.

parser.py    the arguments
command.py   lists the jobs, and sends the operations of an operator
work.py      runs a worker until it is stopped
"""
