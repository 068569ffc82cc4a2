"""The log in a database of the program's choice.

interface.py     `KeyValueStore`, the four methods that the program implements
cursor.py        a cursor that moves by searching
checked.py       calls these methods, and converts their mistakes and failures to typed errors
transaction.py   transactions, made of reads and of changes in memory
environment.py   commits a transaction, and hides it from readers until it is synced
last_synced.py   a file that reveals the loss of synced transactions
storage.py       `KeyValueStorage`, which creates and opens the store in a log directory
"""
