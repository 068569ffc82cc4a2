"""What a program tells a node or a client: its settings, its secrets and its members.

config.py    `Config`, its files and variables, and the refusal of an unprotected port
tls.py       certificates and secrets
peers.py     members, their addresses, and the `Membership`
version.py   the release of raftify
"""
