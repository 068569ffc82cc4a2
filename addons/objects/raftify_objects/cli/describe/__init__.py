"""Shows the data of a `State` class in `raftify-cli describe`, without the class.

parser.py    the arguments of `describe tables` and `describe records`
tables.py    runs these two commands, on a cluster, a data directory or a backup
entries.py   the text of an entry, for `describe logs`
"""
