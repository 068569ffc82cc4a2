"""The command line tool `raftify-cli`.

`main.py` is the program, and `commands/` has its commands. `repair/` has the commands for the
runbooks, and `objects/` has the code for the data of a `State` class. `upgrade/` has
`check-upgrade`, and `export/` has `export`. The other files contain the options and the output that
the commands share.
"""
