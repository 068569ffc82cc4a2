"""The tables of a `State` and their indexes, as a transaction sees them.

table.py              `Table`
index_definition.py   an index as data: its fields, its condition and its identity
index_catalog.py      the stored list of the indexes, which gives each one a range of keys
index_entries.py      the entries of one index in one transaction
held.py               finds the records whose indexed fields were changed in place
indexed_table.py      keeps the entries equal to the records, and checks `unique`
index.py              `index`, `Index` and its queries
kept.py               keeps the fields of a newer release in the records that an older one writes
callers.py            keeps a caller of another release from resetting a value
"""
