"""The tables of a `State`, as a transaction sees them.

table.py  `Table`
"""
