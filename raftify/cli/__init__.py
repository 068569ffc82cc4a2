"""The command line tool `raftify-cli`.

main.py                 the program, and its exit codes
options.py              adds a command, and the arguments that the commands share
profile.py              the defaults for the address and the credentials
url_network.py          carries the calls of `--url`
output.py               tables, JSON lines and progress reports
logs.py                 the log of a process that raftify owns
format.py               converts entries and snapshots to text

serve.py                `serve`
status.py               `status` and `console`
describe.py             `describe`, for a running node
describe_directory.py   `describe logs` and `describe metadata`
cluster.py              `member`, `init`, `transfer` and `snapshot`
backup.py               `backup`, `verify` and `restore`
export.py               `export`

repair_members.py       `member can-stop` and `member replace`
repair_directory.py     the summary of a log, and `set-aside`
repair_cluster.py       `survivor` and `check-restore`: the checks before a new cluster is created
recover.py              `recover`

bug_report.py           `bug-report`
certs.py                `secret` and `certs`
completion.py           `completion`
"""
