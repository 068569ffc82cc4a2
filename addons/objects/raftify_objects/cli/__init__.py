"""The commands for the data and the jobs of a `State` class. Only `work` needs the class.

These modules load the replicated objects, which takes long. So the commands import them on use.
"""
