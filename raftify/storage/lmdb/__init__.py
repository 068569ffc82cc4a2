"""LMDB, the default database of the log.

storage.py       `LmdbStorage`
environment.py   opens an LMDB file with safe settings
pages.py         checks the pages of a file before LMDB reads them
"""
