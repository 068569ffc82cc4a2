"""An administrator replaces, inserts or deletes one record, without the class (decision 54).

messages.py     the request and its result, which `raftify-cli record` also uses
admission.py    on the leader's event loop: checks the role, and writes the log
transaction.py  in the process of the class: converts the value, and changes the record
validation.py   runs the limits and validators of the class on that value
"""
