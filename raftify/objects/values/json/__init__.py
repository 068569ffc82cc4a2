"""The JSON forms of values, for callers in other languages and for operators (decision 53).

calls.py    with the class: the arguments, the result and the exceptions of a method
records.py  without the class: the keys and the records of a field
display.py  without any type: the arguments of a job, and a record in the log
edits.py    keeps the parts of a record that an operator has not changed
reader.py   converts JSON to plain data
writer.py   converts plain data to JSON
identity.py finds equal items of a set, and equal keys
scalars.py  the forms of numbers, texts, bytes and times
model.py    `JsonType`, which describes a type for both directions
text.py     parses the text of JSON within limits, and defines the marks

Other packages use only the first three. `docs/reference/json.md` has the table of the forms.

There is one conversion. It works between JSON and plain data (`forms/basic.py`), so it needs no
object of the user's classes. The forms are those of pydantic. A value
for which pydantic has no exact form gets a *mark*, such as {"$raftify": "hex", "value": "ff00"}.
"""
