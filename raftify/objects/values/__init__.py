"""Encodes values, keys, arguments and results as data, and describes their shape (decision 37).

codec.py       encodes the values of one type hint
methods.py     encodes the calls, results and exceptions of a method
keys.py        encodes the keys of a table, in their order
hints.py       compiles a type hint to a form, which converts its values to plain data and back
forms.py       the forms of scalars, enums, containers and unions
classes.py     the forms of dataclasses, pydantic models, named tuples and typed dicts
scalars.py     the bytes of dates, decimal numbers and other values without parts
aliases.py     `StoredAs`
budget.py      limits the work for decoding the arguments of a call
shape.py       the fields of a class, and the description of them that the store keeps
comparison.py  decides whether a new release can read the stored records
display.py     shows keys and records without the user's class

A hint is a type annotation. Plain data is what MessagePack can store. A shape describes the fields
and the types of a `State` class.
"""
