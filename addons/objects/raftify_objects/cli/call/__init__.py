"""`raftify-cli call`: runs a command or a query with arguments in JSON, without the class.

parser.py    the arguments
command.py   makes the call, or lists the methods
"""
