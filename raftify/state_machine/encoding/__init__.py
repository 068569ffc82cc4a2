"""The default encoding of entries as JSON. It loads msgspec.

codec.py    writes, reads and admits entries; also results and rejections
schema.py   describes an entry class for other releases, and compares meanings
fields.py   completes the fields of an entry, and keeps the zones of its times
twins.py    pydantic models, and unions of dataclasses
"""
