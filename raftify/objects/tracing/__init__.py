"""Follows a call in a trace of OpenTelemetry, if the program uses that library.

spans.py         the spans of calls, commands, queries and jobs, and the context between them
"""
