"""The commands that show the data and change the jobs of a `State` class, without the class.

These modules load the replicated objects, which takes long. So the commands import them on use.
"""
