"""Forms: a form converts the values of one type hint to plain data and back.

hints.py    compiles a type hint to a form
basic.py    the base class, and the forms of scalars, enums, containers and unions
classes.py  the forms of dataclasses, pydantic models, named tuples and typed dicts
scalars.py  the bytes of dates, decimal numbers and other values without parts
zones.py    the bytes of time zones
aliases.py  `StoredAs`
budget.py   limits the work for decoding the arguments of a call
messagepack.py     measures the arguments for that limit, before they are decoded
generated.py       generates the functions that convert the fields of one class
resolution.py      resolves the names and the type variables in a hint
pydantic_types.py  the types that pydantic exports, and its checks of arguments
"""
