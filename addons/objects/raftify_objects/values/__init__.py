"""Encodes values, keys, arguments and results as data (decision 37).

codec.py       encodes the values of one type hint
methods.py     encodes the calls, results and exceptions of a method
equality.py    hashes the arguments of a call by their values, for idempotency keys
keys.py        encodes the keys of a table, in their order
forms/         converts the values of a type hint to plain data and back
limits.py      checks the limits of records, such as `Field(ge=0)`
parts.py       finds the mutable objects in a value
plain.py       works on the plain data of another release, with layouts instead of classes
display.py     shows stored values and types, without the user's class
json_calls.py  lets pydantic convert the JSON of a call

A hint is a type annotation. Plain data is what MessagePack can store.
"""
