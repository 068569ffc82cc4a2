"""Follows a call in a trace of OpenTelemetry, if the program uses that library.

spans.py         the spans of calls, commands, queries and jobs, and the context between them
forwarding.py    creates the spans of a child process in the member
child.py         prepares the template and each child for that
child_tracer.py  the tracer of a child. Only this module imports OpenTelemetry at its top
"""
