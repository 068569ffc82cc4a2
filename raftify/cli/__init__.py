"""The command line tool `raftify-cli`.

`main.py` is the program, and `commands/` has its commands. The other files contain the options and
the output that the commands share.
"""
