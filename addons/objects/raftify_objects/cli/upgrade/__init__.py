"""The command that tries a release of a `State` class on a copy of a site's data.

check_upgrade.py  the arguments, the backup, the space of the members, and the output
trial.py          the child process that runs the passes
"""
