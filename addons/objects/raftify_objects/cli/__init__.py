"""The commands and functions that `raftify-cli` gains. Only `serve` and `work` need the class.

addon.py     the class that `raftify-cli` finds through the entry point
status/      the jobs and the releases in `status` and in the web console
rebuild.py   builds the records of a data directory or a backup, for the following commands
describe/    `describe tables`, `describe records`, and the text of an entry
call/        `call`
jobs/        `jobs` and `work`
export/      `export`
upgrade/     `check-upgrade`

The replicated objects take long to load. So a module with the arguments of a command imports the
module that runs it only on use.
"""
