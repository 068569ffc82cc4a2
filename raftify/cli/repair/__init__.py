"""The commands that the runbooks need: safety checks before a repair, and the bug report.

A check succeeds only with evidence. If its answer is unknown, it fails.
"""
