"""The command line tool `raftify-cli`.

`main.py` is the program, and `commands/` has its commands. `repair/` has those for the runbooks.
The other files contain the options and the output that the commands share.
"""
