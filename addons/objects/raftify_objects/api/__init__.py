"""The classes that a program uses to run or to call a `State` class.

node.py       `Node`: the start and the stop of a member
client.py     `Client`: calls a cluster from another program
caller.py     the calls that both have in common
json_calls.py sends a call with JSON, without the class
json_rpc.py   the gRPC service for clients in other languages
upgrading.py  repeats a call while the cluster converts its data
backup.py     `open_backup`: a backup as a read-only instance of the class
rebuild.py    a temporary copy of the records in a backup
member.py     connects the other folders of the add-on to a running `Raft`
worker.py     `Client.work`: runs effects in another process
signals.py    notices the signal that stops a web server
"""
