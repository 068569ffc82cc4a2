"""Shapes, which describe the fields and the types of a `State` class (decision 37).

shape.py       the fields of a class, and the description of them that the store keeps
comparison.py  decides whether a new release can read the stored records
"""
