"""The tables of a `State`, as a transaction sees them.

table.py    `Table`
kept.py     keeps the fields of a newer release in the records that an older one writes
callers.py  keeps a caller of another release from resetting a value
"""
