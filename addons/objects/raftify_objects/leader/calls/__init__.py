"""The calls that need work before and after their transaction. They run where the method runs.

fences.py      runs a call through a held lock only while that lock is held
json_calls.py  converts the arguments and the result of a call with JSON
"""
