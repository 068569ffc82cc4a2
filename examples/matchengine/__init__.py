"""A replicated matching engine: limit and market orders with price-time priority.

`python -m examples.matchengine --help` runs a node. `client.MatchClient` is a client.
"""
