"""`raftify-cli export`: writes one moment of the data into an SQLite file, without the class.

parser.py    the arguments
command.py   gets a copy of the records, and replaces the file atomically
database.py  the tables, the columns and their names
cells.py     converts a value to a form that SQL compares, sorts and adds correctly
"""
