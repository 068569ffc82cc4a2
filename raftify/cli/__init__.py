"""The command line tool `raftify-cli`.

main.py             the program, and its exit codes
options.py          adds a command; the shared arguments and their defaults; `completion`
output.py           tables, JSON lines, progress reports, and the log
format.py           converts entries and snapshots to text

serve.py            `serve`
status.py           `status`, `console` and `bug-report`
describe.py         `describe`
cluster.py          `member`, `init`, `transfer`, `snapshot`, and the repairs of a running cluster
backup.py           `backup`, `verify` and `restore`
export.py           `export`

repair_members.py   `member can-stop` and `member replace`
repair.py           the checks before a new cluster is created, and `set-aside`
recover.py          `recover`

certs.py            `secret` and `certs`
"""
